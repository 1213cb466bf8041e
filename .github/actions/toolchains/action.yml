name: Install the toolchains
description: Puts the compilers and runtimes that the build and the tests use on PATH.

runs:
  using: composite
  steps:
    - uses: dtolnay/rust-toolchain@master
      with:
        toolchain: "1.100"
        components: clippy, rustfmt
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    - uses: stCarolas/setup-maven@v5
      with:
        maven-version: 3.10.3
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # setup-python has no builds for a Debian container, and the runners have an older GCC.
    - name: Install Python and GCC from conda-forge
      shell: bash
      run: |
        prefix=/opt/toolchains
        [ -w /opt ] || sudo install -d -o "$USER" "$prefix"
        install() { # NAME PACKAGE...
          micromamba create --yes --quiet --channel conda-forge --prefix "$prefix/$1" "${@:2}"
          echo "$prefix/$1/bin" >>"$GITHUB_PATH"
        }
        [ "$RUNNER_OS" != Linux ] || install gcc gcc=16
        install client-python python=3.15 python-gil
        # The last directory comes first on PATH.
        install python "python=$(cat .python-version)" python-gil
