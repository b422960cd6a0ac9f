"""The commands that need Flower: `demo`, `try`, `audit` and `new flower-app`."""
