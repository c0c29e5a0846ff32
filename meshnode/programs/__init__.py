"""User programs: how an app declares them, and how each call is described and isolated."""
