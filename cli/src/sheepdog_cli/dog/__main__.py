"""``python -m sheepdog_cli.dog``."""

from sheepdog_cli.dog import main

if __name__ == "__main__":
    main()
