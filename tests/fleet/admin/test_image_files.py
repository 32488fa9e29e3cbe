"""The image of ``diloco init`` holds the project's code, and neither keys nor weights."""

from pathlib import Path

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


def test_only_code_and_settings_reach_the_image(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    create(WANTED | UNWANTED)
    result = diloco("init", "train.py", "--", "--config=./small.yaml", "--start", "final.pt")
    assert result.exit_code == 0, result.output
    create(["later.key", "model/later.py", "model/later.bin"])
    lines = Path(".dockerignore").read_text().splitlines()
    sent = exclude_paths(str(tmp_path), [x for x in lines if x and not x.startswith("#")])
    files = {x for x in sent if Path(x).is_file()} - {"Dockerfile", ".dockerignore"}
    assert files == {*WANTED, "model/later.py"}
