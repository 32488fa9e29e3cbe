"""The image of ``diloco init`` holds the project's code, and neither keys nor weights."""

from pathlib import Path

import pytest
from docker.utils.build import exclude_paths

from tests.support.fleet.command_line import diloco

WANTED = {
    *("train.py", "requirements.txt", "config.yaml", "small.yaml", "model/__init__.py"),
    *("model/layers/fused.cu", "runs/plot.py", "configs/data/web.json", "a b/c.py"),
}
UNWANTED = {
    *("run.key", "new/authority/ca.key", "certs/learner/a/token", "secrets.yaml", "known-tokens"),
    *("model/model.safetensors", "store/group-000/log/a.checkpoint", "final.pt", "configs/a.pem"),
    *(".env", ".venv/lib/a.py", "env/pyvenv.cfg", "env/lib/site-packages/a.py", "kubeconfig.yaml"),
}


def create(names):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


def files_in_image():
    lines = Path(".dockerignore").read_text().splitlines()
    sent = exclude_paths(".", [x for x in lines if x and not x.startswith("#")])
    return {x for x in sent if Path(x).is_file()} - {"Dockerfile", ".dockerignore"}


def test_only_code_and_settings_reach_the_image(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    create(WANTED | UNWANTED)
    result = diloco("init", "train.py", "--", "--config=./small.yaml", "--start", "final.pt")
    assert result.exit_code == 0, result.output
    assert "keeps final.pt out of the image" in result.output
    create(["later.key", "model/later.py", "model/later.bin", "configs/data/later.json"])
    assert files_in_image() == {*WANTED, "model/later.py"}


@pytest.mark.parametrize(
    ("text", "is_secret"),
    [
        ('{"type": "service_account", "private_key": "abc"}', True),
        ("pem: |\n  -----BEGIN EC PRIVATE KEY-----", True),
        ("hub:\n  token: hf_abc", True),
        ("AWS_SECRET_ACCESS_KEY = 'abc'", True),
        ("redis_password: 1234", True),
        ('{"unk_token": "unk", "vocab": {"secret": 21078, "token": 30001}}', False),
        ("eos_token: end\nmax_tokens: 5\ntokenizer: gpt2\ntext_key: body", False),
        ("hf_token: null\napi_key: ${oc.env:KEY}\npassword: ''\ntoken:\n  size: 4", False),
    ],
)
def test_settings_that_hold_a_secret_stay_out(text, is_secret, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = {"configs/a.yaml": "utf-8", "account.json": "utf-16"}
    create({"train.py", *settings})
    for name, encoding in settings.items():
        Path(name).write_text(text, encoding)
    result = diloco("init", "train.py", "--", "--account", "account.json")
    assert files_in_image() == {"train.py", *(() if is_secret else settings)}
    assert result.output.count("seems to hold a secret") == 2 * is_secret
