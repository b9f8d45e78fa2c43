"""`prepare_data` fails if its folder exists."""

import os

import toy

HAS_RUN_FOLDER = True


class Module(toy.Module):
    def prepare_data(self):
        os.mkdir("data")


def main():
    toy.trainer(callbacks=[toy.together()]).fit(module := Module(), toy.loader())
    toy.meet()
    return [module.net.seen]


def check(first, second, log):
    for a, b in zip(first, second, strict=True):
        assert len(a) == len(b) == toy.ROWS and a != b


if __name__ == "__main__":
    toy.report(main())
