"""Example programs; `make demo` runs one of them on a mesh."""
