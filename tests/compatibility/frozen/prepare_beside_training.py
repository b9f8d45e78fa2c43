"""A learner trains on while another one prepares its own files."""

import time
from pathlib import Path

import toy


class Module(toy.Module):
    def prepare_data(self):
        Path(f"words-{toy.me()}").write_text("words")
        deadline = time.monotonic() + 30
        while toy.me() == 1 and not Path("went on").exists() and time.monotonic() < deadline:
            time.sleep(0.02)
        self.has_seen_step = Path("went on").exists()

    def on_train_batch_end(self, *_):
        toy.pace()
        if Path("words-1").exists():
            Path("went on").touch()


def main():
    if toy.me() == 1:
        toy.wait_for("trains-0")
    module = Module()
    toy.trainer(max_steps=36).fit(module, toy.loader())
    return module.has_seen_step


def check(first, second, log):
    assert second


if __name__ == "__main__":
    toy.report(main())
