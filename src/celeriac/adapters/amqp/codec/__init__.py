"""An AMQP 0-9-1 codec without I/O: frames, methods, properties and field tables.

A *method*, which is an AMQP request or reply, is one frame. A *content header* is the frame that precedes the body of a
message, and has the size of that body and the properties, including the table of headers.
"""
