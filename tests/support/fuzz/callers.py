"""The identities that calls are made under: anonymous, or a right or wrong certificate."""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import grpc.aio
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Identity, Proof, Role, Scope, relay_id
from synchronizer_server.rpc.access import RULES
from tests.support.fuzz.calls import WENT, Answer, path_of
from tests.support.fuzz.fleet import STRANGERS, World
from tests.support.fuzz.mutate import decoded
from tests.support.tls_files import Authority

PLAINTEXT_SHARE: Final = 0.5
RIGHT_SHARE: Final = 0.7
"""Of calls with a certificate, those that show the one which may say what would have been right."""

CODE_ID: Final = "0000000101"
_OTHERS: Final = {
    Role.OPERATOR: "operator-0", Role.VIEWER: "viewer-0", Role.SYNCHRONIZER: "standby-0",
    Role.RELAY: "site-0",
}  # fmt: skip
IDENTITIES: Final = (
    *(Identity(Role.LEARNER, x, Proof.CERTIFICATE) for x in STRANGERS),
    *(Identity(role, name, Proof.CERTIFICATE) for role, name in _OTHERS.items()),
    Identity(Role.CODE, CODE_ID, Proof.CERTIFICATE, scope=Scope(code=CODE_ID)),
)
"""Who has a certificate."""


class Certificates:
    """A certificate authority, with certificates for a synchronizer and all its callers.

    Args:
        folder: directory for the files.
    """

    def __init__(self, folder: Path) -> None:
        authority = Authority(folder)
        server = authority.server()
        self.server = server.cert, server.key, authority.ca
        self.callers: dict[Identity, Security] = {
            x: authority.security(x.role, x.name, scope=x.scope) for x in IDENTITIES
        }


@dataclass(frozen=True, slots=True)
class Caller:
    """The maker of a call.

    Attributes:
        channel: its channel.
        identity: the identity in its certificate; None in plaintext.
    """

    channel: grpc.aio.Channel
    identity: Identity | None

    def __str__(self) -> str:
        return str(self.identity or "in plaintext")


class Callers:
    """The connections of all callers.

    Args:
        world: the fleet that they call.
        certificates: the certificates of the TLS callers.
    """

    def __init__(self, world: World, certificates: Certificates) -> None:
        self.plaintext = Caller(open_channel(world.address, "strangers"), None)
        self._known = {
            identity: Caller(open_channel(world.secure_address, str(identity), security), identity)
            for identity, security in certificates.callers.items()
        }

    def draw(
        self, rng: random.Random, method: MethodDescriptor, messages: Sequence[Message]
    ) -> Caller:
        """Draws a caller for messages that have not been mutated yet."""
        if rng.random() < PLAINTEXT_SHARE:
            return self.plaintext
        rule = RULES[path_of(method)]
        speaker = rule.learner_id_of(messages[0])
        right = [x for x in IDENTITIES if rule.allows(x) and speaker in {None, _id_of(x)}]
        if right and rng.random() < RIGHT_SHARE:
            return self._known[rng.choice(right)]
        return self._known[rng.choice(IDENTITIES)]

    async def close(self) -> None:
        """Closes the connections."""
        for caller in (self.plaintext, *self._known.values()):
            await caller.channel.close()


def owed(caller: Caller, method: MethodDescriptor, messages: Sequence[bytes]) -> Reason | None:
    """Returns the refusal that a call must get because of its caller; None if it is allowed.

    Args:
        caller: the caller.
        method: its RPC.
        messages: what was sent.
    """
    if caller.identity is None:
        return None
    rule = RULES[path_of(method)]
    message = decoded(GetMessageClass(method.input_type), messages[0]) if messages else None
    if not rule.allows(caller.identity):
        return Reason.PERMISSION_DENIED
    speaker = None if message is None else rule.learner_id_of(message)
    return None if speaker in {None, _id_of(caller.identity)} else Reason.IDENTITY_MISMATCH


def _id_of(identity: Identity) -> str | None:
    """Returns the one id that a caller's messages may claim."""
    return {Role.LEARNER: identity.name, Role.RELAY: relay_id(identity.name)}.get(identity.role)


def is_owed(answer: Answer, reason: Reason | None) -> bool:
    """Whether a call got its required refusal, or its status was not received.

    A call that is cancelled, or whose connection breaks, gets no status from the server.
    """
    return reason is None or answer.code in {str(reason), WENT, str(Reason.UNAVAILABLE)}
