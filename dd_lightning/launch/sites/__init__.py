"""Runs at sites that share no disk (`launcher=sites`).

At home, the syncer's machine, `home` writes a `site_file` for each site and starts some through
`ssh`. At a site, `runner` supervises the learner (`site_learner`) or hands it to a scheduler
(`scheduler_job`). `uplink` reports home, `check` tries device and data, and `background` keeps it
all alive without the SSH connection.
"""
