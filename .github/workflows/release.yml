name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - name: Check that the tag matches the version
        run: |
          version=$(python3 scripts/version.py)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but the version is $version"
            exit 1
          fi
      - run: make dist
      - name: Pack the JavaScript client
        if: runner.arch == 'X64'
        working-directory: clients/js
        run: npm ci && npm pack --pack-destination ../../dist
      # The platform-independent files come from the x86-64 job only.
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ runner.arch }}
          path: ${{ runner.arch == 'X64' && 'dist/*' || 'dist/*_aarch64.whl' }}
          if-no-files-found: error

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: dist
          merge-multiple: true
      - name: Create a draft release
        working-directory: dist
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -- sprawl* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --notes "See docs/changelog/${GITHUB_REF_NAME#v}.md." -- *
