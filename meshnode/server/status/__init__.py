"""Collects the live status of the mesh for the dashboard and `meshnode top`."""
