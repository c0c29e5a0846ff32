"""The blocking client for notebooks, scripts and DSPy. Start with `client`, which has `connect`."""
