"""The receiver of a server or peer, and the steps of its round."""
