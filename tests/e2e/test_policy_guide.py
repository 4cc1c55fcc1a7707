"""Run the commands of docs/policy.md."""

import re
from pathlib import Path

from swarmnet.lab import running

PAGE = (Path(__file__).parents[2] / "docs/policy.md").read_text()


def test_guide_takes_a_stack_from_open_to_default_deny(tmp_path):
    # Without encryption, this runs on any kernel. The demo covers policy on an encrypted network.
    stack, policy = re.findall(r"```yaml\n(.*?)```", PAGE.replace('"true"', '"false"'), re.DOTALL)[:2]
    (tmp_path / "shop.yml").write_text(stack)
    (tmp_path / "policy.yml").write_text(policy)
    steps = re.findall(r"^ {8}\$ (.*)\n((?: {8}[^$].*\n)*)", PAGE, re.MULTILINE)
    with running(managers=1, workers=2, logs=tmp_path) as lab:

        def run(command):
            ran = lab.run("m1", ["sh", "-ec", f"cd {tmp_path}; {command}"])
            assert ran.returncode == 0, f"{command}: {ran.stdout}{ran.stderr}"
            return ran.stdout

        for command, expected in steps:
            output = run(command)
            assert not expected or output.split() == expected.split()
        assert re.search(r"shop_web +shop_db +5432/tcp +denied", output)
        rules_and_tasks = "swarmnet policy ls; swarmnet ps -q"
        before = run(rules_and_tasks)
        run("swarmnet stack deploy --detach=false -c shop.yml -c policy.yml shop")
        assert run(rules_and_tasks) == before
        run("swarmnet exec shop_api.1 busybox nc -w 3 db 5432 -e true")
