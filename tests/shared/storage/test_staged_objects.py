"""A staged object stays invisible until its commit, whether or not its client can defer one."""

import pytest
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url


class PublishesAtClose(AbstractBufferedFile):
    """Ignores ``autocommit``, as adlfs does."""

    def _initiate_upload(self):
        self.sent = b""

    def _upload_chunk(self, final=False):
        self.sent += self.buffer.getvalue()
        if final:
            self.publish()

    def publish(self):
        self.fs.objects[self.path] = self.sent


class PublishesAtCommit(PublishesAtClose):
    """Obeys ``autocommit=False``, as gcsfs does."""

    def _upload_chunk(self, final=False):
        self.sent += self.buffer.getvalue()

    def commit(self):
        assert self.closed
        self.publish()


@pytest.mark.parametrize("kind", [PublishesAtClose, PublishesAtCommit])
def test_an_earlier_object_stays_until_the_commit(kind, monkeypatch):
    class Bucket(AbstractFileSystem):
        async_impl, cachable = True, False

        def _open(self, path, mode, autocommit, **_):
            return kind(self, path, mode, autocommit=autocommit)

        def size(self, path):
            return len(self.objects[path])

    bucket, url = Bucket(), Url("az://bucket/model")
    bucket.objects = {"model": b"old"}
    monkeypatch.setattr(objects, "_resolve", lambda _: (bucket, "model"))
    with objects.staged(url, [b"interrupted"]):
        pass
    with objects.staged(url, [b"new"]) as commit:
        assert bucket.objects == {"model": b"old"}
        commit()
    assert bucket.objects == {"model": b"new"}
