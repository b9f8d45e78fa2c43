"""A script under `dd-lightning run` changes its working folder, as Hydra can."""

import os

import toy

IS_LAUNCHED = True


def main():
    os.makedirs("outputs", exist_ok=True)
    os.chdir("outputs")
    return [toy.fit(toy.loader())]


def check(first, second, log):
    for a, b in zip(first, second, strict=True):
        assert sorted(a + b) == toy.ALL and len(a) == len(b)


if __name__ == "__main__":
    toy.report(main())
