"""The codec of an annotation: `codec.py` is its interface, and `forms.py` has the rules for each kind of type."""
