name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-long SHARD=upgrades
          - test-long SHARD=storage
          - test-long SHARD=delivery
          - test-long SHARD=cluster
          - test-long SHARD=kafka
          - test-long SHARD=contract
          - test-long SHARD=failover-faults
          - test-long SHARD=cluster-faults
          - test-long SHARD=node-faults
          - test-long SHARD=simulation
          - test-long SHARD=components
          - sim SEEDS=2000
          - test-kafka
    uses: ./.github/workflows/ci.yml
    with:
      target: ${{ matrix.target }}
