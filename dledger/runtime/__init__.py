"""Process utilities: lifecycles, forks, threads, files, logs and systemd."""
