"""Turn the library's errors into responses that reveal no stored data."""

import logging
from http import HTTPStatus

from fastapi import FastAPI, Request, Response, WebSocket, status
from fastapi.responses import JSONResponse
from fastapi.websockets import WebSocketState

from mesh_storage import errors
from mesh_storage._postgres.transaction.error_mapping import RequestEndedError
from mesh_storage.fastapi._request_units import may_have_committed

logger = logging.getLogger("mesh_storage")

_STATUSES = {
    errors.NotFoundError: HTTPStatus.NOT_FOUND,
    errors.AlreadyExistsError: HTTPStatus.CONFLICT,
    errors.CompactedError: HTTPStatus.CONFLICT,
    errors.ConflictError: HTTPStatus.CONFLICT,
    errors.MissingReferenceError: HTTPStatus.CONFLICT,
    errors.StaleVersionError: HTTPStatus.CONFLICT,
    errors.InvalidInputError: HTTPStatus.UNPROCESSABLE_CONTENT,
    errors.ClosedError: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.SerializationError: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.StorageTimeoutError: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.UnavailableError: HTTPStatus.SERVICE_UNAVAILABLE,
}
_CLOSE_CODES = {
    HTTPStatus.SERVICE_UNAVAILABLE: status.WS_1013_TRY_AGAIN_LATER,
    HTTPStatus.INTERNAL_SERVER_ERROR: status.WS_1011_INTERNAL_ERROR,
}


def handle_errors(app: FastAPI) -> None:
    """Answer the library's errors with the status 404, 409, 422, 503 or 500, and log them.

    The body has the status's phrase as `detail`, and the error's `field` and `index` if they are known. It never has
    the message, which may name keys. An open WebSocket is closed with the code 1008, 1013 or 1011 instead. Your own
    handler for a subclass of `MeshStorageError` takes precedence.
    """
    app.exception_handler(errors.MeshStorageError)(_respond)
    app.exception_handler(errors.StaleVersionError)(_respond)
    # This error follows the start of the response. If it had a handler, Starlette would raise a RuntimeError instead.
    app.exception_handlers[RequestEndedError] = None  # type: ignore[assignment]


async def _respond(connection: Request | WebSocket, error: Exception) -> Response | None:
    code = next((code for kind, code in _STATUSES.items() if isinstance(error, kind)), HTTPStatus.INTERNAL_SERVER_ERROR)
    body: dict[str, object] = {"detail": code.phrase}
    headers: dict[str, str] = {}
    if code.is_client_error:
        logger.info("a request was rejected: %s", error, extra={"event": "request", "status": code.value})
        body |= {name: value for name in ("field", "index") if (value := getattr(error, name, None)) is not None}
    elif code is HTTPStatus.SERVICE_UNAVAILABLE:
        logger.warning("a request failed: %s", error, extra={"event": "request", "status": code.value})
        is_retryable = isinstance(error, errors.MeshStorageError) and error.retryable and error.committed == "no"
        if is_retryable and not may_have_committed(connection):
            headers["Retry-After"] = "1"
    else:
        logger.error("a request failed", exc_info=error, extra={"event": "request", "status": code.value})
    if isinstance(connection, Request) or _can_deny(connection):
        return JSONResponse(body, code, headers)
    if WebSocketState.DISCONNECTED not in (connection.application_state, connection.client_state):
        await connection.close(_CLOSE_CODES.get(code, status.WS_1008_POLICY_VIOLATION), code.phrase)
    return None


def _can_deny(socket: WebSocket) -> bool:
    """Return whether the handshake can still be answered with an HTTP response."""
    is_supported = "websocket.http.response" in socket.scope.get("extensions", {})
    return is_supported and socket.application_state is WebSocketState.CONNECTING
