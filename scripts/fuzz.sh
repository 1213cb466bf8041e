#!/usr/bin/env bash
# Runs the given fuzz targets (default: all) for FUZZ_S seconds (60) each, starting from the seeds
# and the saved corpus. Targets are in native/fuzz; `peers` runs the Python decoders in tests/fuzz.
# Writes build/results/fuzz-DATE.json. On failure, saves the input in native/fuzz/artifacts and exits
# with 1.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
require_rust
require_compiler

export PATH=$PWD/build/tools/bin:$PATH
if [ "$*" != peers ] && ! cargo fuzz --version >/dev/null 2>&1; then
  say "cargo-fuzz is missing; building it into build/tools (once)"
  cargo install --quiet --locked --root build/tools cargo-fuzz
fi
# Allow libFuzzer's unstable instrumentation flags on a stable compiler.
export RUSTC_BOOTSTRAP=1
cd native
targets=("$@")
[ ${#targets[@]} -gt 0 ] || mapfile -t targets < <(cargo fuzz list && echo peers)
[ ${#targets[@]} -gt 0 ] || die "native/fuzz has no target"
failed=()
rows=()
log=$(mktemp)
trap 'rm -f "$log"' EXIT
for target in "${targets[@]}"; do
  say "fuzzing $target for ${FUZZ_S:-60} s"
  if [ "$target" = peers ]; then
    (cd .. && scripts/setup.sh dev && "$VENV/bin/python" -m tests.fuzz) | tee "$log" || failed+=("$target")
    mapfile -t lines < <(sed 's/^/  /' "$log")
    rows+=("${lines[@]}")
    continue
  fi
  mkdir -p "fuzz/corpus/$target"
  folders=("fuzz/corpus/$target")
  [ ! -d "fuzz/seeds/$target" ] || folders+=("fuzz/seeds/$target")
  found=false
  cargo fuzz run "$target" "${folders[@]}" -- -max_total_time="${FUZZ_S:-60}" -print_final_stats=1 2>&1 | tee "$log" ||
    { failed+=("$target") && found=true; }
  executions=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
  coverage=$(sed -n 's/.* cov: \([0-9]*\) .*/\1/p' "$log" | tail -n 1)
  rows+=("  {\"target\": \"$target\", \"executions\": ${executions:-0}, \"edges\": ${coverage:-0}, \"found\": $found}")
done
mkdir -p ../build/results
out=../build/results/fuzz-$(date -u +%Y-%m-%d).json
{ echo "["; (IFS=$'\n'; echo "${rows[*]}") | sed '$!s/$/,/'; echo "]"; } >"$out"
say "written: build/results/${out##*/}"
[ ${#failed[@]} -eq 0 ] || die "failed targets: ${failed[*]}"
