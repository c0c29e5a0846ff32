"""Economy mode: a job's gateway claims the vendors' discounts by changing only the fields that set a request's price.

mode          flex tiers, fallback and the receipt
cache_marks   which prefixes to cache, and when to stop
prompts       a request's prefixes, and the marks in each API format
"""
