"""Isolates calls by giving each its own copy of the program.

program_copies        copies a built program
state_diff            computes and applies the changes that a call made
bulk_data             fast copying and comparison of plain data
copy_on_write_arrays  shares large numpy arrays between copies
"""
