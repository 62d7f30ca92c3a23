"""What translators need from their environment: futures, tasks, threads, the clock and system calls."""
