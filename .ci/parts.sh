# What .ci/nightly and .ci/large share. Each runs named parts, of which its first argument can select some.
set -euo pipefail
cd "$(dirname "$0")/.."
exec </dev/null

export CARGO_TERM_COLOR=never
export CARGO_INCREMENTAL=0
# The dev profile is that of .ci/run, so that the two share their builds.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
# This is for the releases, whose dev profiles have debug information.
export CARGO_PROFILE_DEV_DEBUG=false
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((2 * $(nproc)))}"
# Tests that would be skipped on this machine fail instead.
export CI=true
# Tests always unwind on a panic. Making the binaries do the same lets both share one optimised build.
export CARGO_PROFILE_RELEASE_PANIC=unwind
out="${CARGO_TARGET_DIR:-target}"

# A new run starts at the Unix time multiplied by 1,000, so that no two nights run the same seeds.
FIRST_SEED="${FIRST_SEED:-$(($(date +%s) * 1000))}"
echo "FIRST_SEED=$FIRST_SEED"

wanted="${1:-.}"
failed=()
ran=0

# part NAME COMMAND...: runs one part. If it fails, the remaining parts still run.
part() {
    [[ "$1" =~ $wanted ]] || return 0
    ran=$((ran + 1))
    printf '\n== [%ds] %s: %s\n' "$SECONDS" "$1" "${*:2}"
    "${@:2}" || failed+=("$1")
}

finish() {
    if ((ran == 0)); then
        echo "no part's name matches '$wanted'; the names follow \`part\` in $0" >&2
        exit 2
    elif ((${#failed[@]})); then
        printf '\n== [%ds] FAILED:\n' "$SECONDS"
        printf '   %s\n' "${failed[@]}"
        exit 1
    fi
    printf '\n== [%ds] %d parts have passed\n' "$SECONDS" "$ran"
}
