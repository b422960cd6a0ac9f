"""The passes with operations of torch, on any device."""
