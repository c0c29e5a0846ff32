"""Runtime support: the event loop, state machine drivers, task supervision and zombie reaping."""
