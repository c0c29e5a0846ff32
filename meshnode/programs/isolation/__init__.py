"""Each call of a program has a copy of its own, and what it changed there can be told and sent.

built         a program as it was built, and copies of it
differences   what of a copy is not as it was: as data, and put into another copy
records       data within a program that is copied and compared in one go
arrays        large numpy arrays whose bytes all copies share until one writes
"""
