from codecs import CodecInfo

class Encoding:
    name: str
    def __init__(self, name: str, codec_info: CodecInfo) -> None: ...

def decode(input: bytes, fallback_encoding: Encoding | str, errors: str = ...) -> tuple[str, Encoding]: ...  # noqa: A002
