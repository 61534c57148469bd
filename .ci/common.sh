# Functions of the gate's scripts.

# How the long tier is built. With other features or another profile, cargo would build almost everything again.
long_build=(--locked --profile long --all-features)
# RUSTFLAGS replaces the flag in `.cargo/config.toml`, without which the tests of exact replay fail.
[[ -z ${RUSTFLAGS+set} || $RUSTFLAGS = *tokio_unstable* ]] || export RUSTFLAGS="$RUSTFLAGS --cfg tokio_unstable"

step() { printf '\n== [%4d s] %s\n' "$SECONDS" "$*"; }

# Runs a command, and fails if it takes more than $1 minutes: a hang would otherwise hold the machine until it is killed from outside.
within_minutes() (
    # `timeout` ends the command's whole process group, which Ctrl-C does not reach. Without job control, the command would ignore SIGINT.
    set -m
    timeout --kill-after=10s "$1m" "${@:2}" < /dev/null &
    set +m
    trap 'kill $!' INT TERM
    local status=0
    wait $! || status=$?
    [ "$status" != 124 ] || echo "error: \`${*:2}\` did not finish within $1 minutes; the output above shows where it waits" >&2
    exit "$status"
)

# Whether the caller has excluded the check $1. GATE_EXCLUDE lists names, separated by commas.
is_excluded() { [[ ",${GATE_EXCLUDE:-}," == *",$1,"* ]]; }

# Fails the gate because the check $1 cannot run for the reason $2, unless the caller has excluded the check.
cannot_run() {
    is_excluded "$1" && return
    echo "error: $2. Fix that, or exclude the check with GATE_EXCLUDE=$1" >&2
    exit 1
}

# Installs the Rust target $2 for the check $1. Returns 1 if the check is excluded.
prepare_target() {
    ! is_excluded "$1" || return 1
    [ -d "$(rustc --print target-libdir --target "$2")" ] || rustup target add "$2" ||
        cannot_run "$1" "the Rust target $2 cannot be installed"
}

# Puts cargo-deny on the PATH. A package takes seconds to install, and compiling takes minutes.
install_cargo_deny() {
    local version=0.19.0 root
    root=$(realpath -m "${CARGO_TARGET_DIR:-target}/cargo-deny")
    PATH=$PATH:$root/bin
    command -v cargo-deny > /dev/null ||
        { command -v micromamba > /dev/null && micromamba create --quiet --yes --prefix "$root" --channel conda-forge "cargo-deny=$version"; } ||
        cargo install --quiet --debug --locked --root "$root" --version "$version" cargo-deny
}
