"""python-dotenv's parser. Its public functions skip a malformed line, and do not say how a value was quoted."""

from dotenv.parser import Binding, parse_stream

__all__ = ["Binding", "parse_stream"]
