"""Settings of single sites on the command line."""

import pytest

from dd_lightning.experiment.settings.command_line import check_command_line

pytestmark = pytest.mark.unit


def test_a_setting_of_a_site_in_a_list_is_refused():
    with pytest.raises(ValueError, match=r"launcher\.sites=FILE"):
        check_command_line(["launcher.sites=[a,b]", "++launcher.sites.a.gpus=2"])


def test_a_setting_of_a_site_never_replaces_the_file_of_sites():
    words = ["launcher.sites=sites.yaml", "++launcher.sites.a.ssh=host"]
    for order in (words, words[::-1]):
        with pytest.raises(ValueError, match=r"a\.ssh is given beside the file sites\.yaml"):
            check_command_line(order)
    check_command_line([*words, "launcher.resume=last"])
    check_command_line(["launcher.sites={a: {}, b: {}}", words[1]])
    check_command_line(words[1:])
