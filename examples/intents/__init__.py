"""A small task on which a small real model improves: naming the intent of a request to a voice assistant."""
