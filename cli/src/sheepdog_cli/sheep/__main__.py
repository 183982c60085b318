"""``python -m sheepdog_cli.sheep``."""

from sheepdog_cli.sheep import main

if __name__ == "__main__":
    main()
