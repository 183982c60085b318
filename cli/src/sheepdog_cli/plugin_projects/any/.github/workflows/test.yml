on: [push, pull_request]

env:
  SHEEPDOG: sheepdog-cli[all] # what pip installs Sheepdog from; git+URL works, too

jobs:
  test:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      - run: pip install "$SHEEPDOG"
      - run: pip install -e '.[test]'
      - run: pytest
