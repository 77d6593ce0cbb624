"""An idempotent payment endpoint: `POST /payments` charges once per `Idempotency-Key`."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from http import HTTPStatus
from typing import Any

import lockkeeper

import provider

BODY_BYTES_MAX = 4_096
KEY = re.compile(r"[A-Za-z0-9_-]{1,100}")


@dataclass(frozen=True)
class Payment:
    account: str
    cents: int


class NeedsOperator(Exception):
    """An interrupted payment cannot be looked up."""


def look_up(run: lockkeeper.Interrupted, key: str, payment: Payment) -> lockkeeper.Resolution:
    if not run.attempts:
        raise NeedsOperator("the lock service was restored from a backup")
    # Voiding stops a paused worker from charging after this lookup has found nothing.
    receipt = provider.find_or_void([f"{key}/{token}" for token in run.attempts])
    return lockkeeper.AGAIN if receipt is None else lockkeeper.Done(receipt)


@lockkeeper.once(
    "payment/{key}",
    input=lambda key, payment: payment,
    keep=timedelta(days=90),
    resolve=look_up,
    timeout=10,
)
def pay(key: str, payment: Payment) -> object:
    reference = f"{key}/{lockkeeper.current_lock().token}"
    return provider.charge(reference, payment.account, payment.cents)


def parse(environ: dict[str, Any]) -> tuple[str, Payment]:
    key = environ.get("HTTP_IDEMPOTENCY_KEY", "")
    if not KEY.fullmatch(key):
        raise ValueError("Idempotency-Key must have 1 to 100 letters, digits, `-` or `_`")
    length = int(environ.get("CONTENT_LENGTH") or 0)
    if not 0 < length <= BODY_BYTES_MAX:
        raise ValueError(f"the body must have a Content-Length of 1 to {BODY_BYTES_MAX} bytes")
    payment = Payment(**json.loads(environ["wsgi.input"].read(length)))
    if type(payment.account) is not str or type(payment.cents) is not int:
        raise ValueError("account must be a string, and cents an integer")
    if not 0 < payment.cents < 10**12:
        raise ValueError("cents must be positive and less than 10^12")
    return key, payment


def handle(environ: dict[str, Any]) -> tuple[HTTPStatus, object]:
    if (environ["REQUEST_METHOD"], environ["PATH_INFO"]) != ("POST", "/payments"):
        return HTTPStatus.NOT_FOUND, {"error": "use POST /payments"}
    try:
        key, payment = parse(environ)
    except (ValueError, TypeError, RecursionError) as error:
        return HTTPStatus.BAD_REQUEST, {"error": str(error)}
    try:
        return HTTPStatus.OK, pay(key, payment)
    except lockkeeper.InvalidArgument as error:
        return HTTPStatus.BAD_REQUEST, {"error": str(error)}
    except lockkeeper.InputMismatch:
        return HTTPStatus.UNPROCESSABLE_ENTITY, {"error": "the key belongs to another payment"}
    except lockkeeper.NotAcquired, provider.Voided:
        return HTTPStatus.CONFLICT, {"error": "another request is processing this payment"}
    except lockkeeper.NoResult:
        return HTTPStatus.GONE, {"error": "the payment was made, and its receipt has expired"}
    except lockkeeper.LockkeeperError as error:
        if not (error.retryable or error.outcome_unknown):
            raise
        return HTTPStatus.SERVICE_UNAVAILABLE, {"error": f"retry with the same key [{error.code}]"}


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    status, body = handle(environ)
    start_response(f"{status.value} {status.phrase}", [("Content-Type", "application/json")])
    return [json.dumps(body).encode()]
