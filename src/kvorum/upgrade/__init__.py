"""Converts what earlier releases have stored, for ``kvorumutl upgrade``.

The serving code only recognizes earlier formats, so everything else about them is here. Each
conversion can be killed and repeated, and keeps the original until the result is verified.
"""
