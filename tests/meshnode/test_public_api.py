"""What `import meshnode` alone gives."""

import subprocess
import sys

NAMES = ("runs.load", "account.step", "recovery.category_of", "usage.count", "pipelines.Pipeline", "nope")


def test_modules_that_people_name_need_no_import_of_their_own():
    asked = "import meshnode; " + "; ".join(f"meshnode.{name}" for name in NAMES)
    done = subprocess.run([sys.executable, "-c", asked], capture_output=True, text=True, check=False)
    assert "module 'meshnode' has no attribute 'nope'" in done.stderr.splitlines()[-1]
