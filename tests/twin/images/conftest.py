import json

import pytest


@pytest.fixture(scope="package")
def undo_on_any_disk(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The flag with which an engine keeps removed images however full the disk is."""
    path = tmp_path_factory.mktemp("etc") / "daemon.json"
    path.write_text(json.dumps({"undo": {"min-free": "0%", "min-free-for-images": "0%"}}))
    return f"--config-file={path}"
