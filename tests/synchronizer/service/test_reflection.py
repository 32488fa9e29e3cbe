"""Server reflection describes the services to every caller that may read the status."""

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.security.identity import STATUS_READERS, Role
from tests.support.synchronizer import shard_kit
from tests.support.synchronizer.fake_learner import PATIENCE_S, refusal
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

VERSIONS = ("v1", "v1alpha")
ADMIN = "decoupled_diloco.v1.AdminService"


async def send(channel, version, data):
    method = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
    call = channel.stream_stream(method)(iter([data]), timeout=PATIENCE_S)
    [response] = [message async for message in call]
    return ServerReflectionResponse.FromString(response)


async def ask(channel, version, **request):
    return await send(channel, version, ServerReflectionRequest(**request).SerializeToString())


async def test_both_versions_list_and_describe_the_services(tmp_path):
    async with (
        shard_kit.running(tmp_path, 1) as replica,
        open_channel(replica.address, "test") as channel,
    ):
        for version in VERSIONS:
            listed = (await ask(channel, version, list_services="")).list_services_response
            names = [service.name for service in listed.service]
            assert names == [
                ADMIN,
                "decoupled_diloco.v1.AuthorityService",
                "decoupled_diloco.v1.ProbeService",
                "decoupled_diloco.v1.ReplicationService",
                "decoupled_diloco.v1.SynchronizerService",
                "grpc.health.v1.Health",
            ]
            for symbol, service in [*zip(names, names, strict=True), (f"{ADMIN}.GetStatus", ADMIN)]:
                answer = await ask(channel, version, file_containing_symbol=symbol)
                data = answer.file_descriptor_response.file_descriptor_proto[0]
                file = FileDescriptorProto.FromString(data)
                assert service in {f"{file.package}.{x.name}" for x in file.service}

            answer = await ask(channel, version, file_containing_symbol=f"{ADMIN}.Missing")
            assert answer.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]
            assert (await refusal(send(channel, version, b"\xff"))).reason is Reason.MALFORMED


async def test_only_readers_of_the_status_may_use_reflection(tmp_path):
    authority = Authority(tmp_path)
    own = authority.server()
    files = {"tls_cert": own.cert, "tls_key": own.key, "tls_ca": authority.ca}
    async with shard_kit.running(tmp_path / "store", 1, **files) as replica:
        for role in Role:
            async with open_channel(replica.address, "test", authority.security(role, "x")) as peer:
                for version in VERSIONS:
                    asking = ask(peer, version, list_services="")
                    if role in STATUS_READERS:
                        assert (await asking).list_services_response.service
                    else:
                        assert (await refusal(asking)).reason is Reason.PERMISSION_DENIED
