"""Long scenarios with real processes; `make acceptance` runs them."""
