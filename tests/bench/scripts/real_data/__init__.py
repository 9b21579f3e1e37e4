"""The measurements of the script `real-data` beside this directory.

A part is a function that takes the options and returns a table. Its docstring is printed as the caption.
"""
