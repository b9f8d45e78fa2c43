# This choice changes nothing. A file of yours in this group needs only the keys that it changes.
