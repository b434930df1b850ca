# Functions that run the steps of .ci/run. The script that sources them sets `-euo pipefail`.

work=$(mktemp -d)
shared_variables=(work) # a step in the background sees all functions, but only these variables and the exported ones
declare -A running=() # the process group of each step in the background, by the step's name

# step NAME COMMAND...: runs the command, and prints how long it took. A failure ends the script.
# Never call this in a condition or before `||`, where bash would ignore the failures inside a function.
step() {
    local began=$SECONDS
    echo "=== $1"
    "${@:2}"
    echo "=== $1: passed in $((SECONDS - began)) s"
}

# attempt NAME COMMAND...: like `step`, but the script fails only at its end, so that the later steps still run.
attempt() {
    local began=$SECONDS status
    set +e
    (set -e; step "$@")
    status=$?
    set -e
    [ "$status" = 0 ] || note_failure "$1: FAILED with exit code $status after $((SECONDS - began)) s"
}

note_failure() { echo "=== $1" | tee -a "$work/failures"; }

# stop_if_failed NAME: ends the script if that step has failed.
stop_if_failed() { if grep -qs "^=== $1: FAILED" "$work/failures"; then exit 1; fi; }

# start NAME COMMAND...: runs the command as a step in the background. Its output appears when it is finished.
start() {
    { declare -f && declare -p "${shared_variables[@]}" && echo 'step "$@"'; } >"$work/$1.sh"
    # In a session of its own, the step can be stopped as a whole, and can have its own priority.
    setsid env --default-signal=INT,QUIT bash -euo pipefail "$work/$1.sh" "$@" </dev/null >"$work/$1.log" 2>&1 &
    running[$1]=$!
}

# finish NAME: waits for a step in the background, and prints its output. A failure counts as in `attempt`.
finish() {
    local status=0
    wait "${running[$1]}" || status=$?
    unset "running[$1]"
    cat "$work/$1.log"
    [ "$status" = 0 ] || note_failure "$1: FAILED with exit code $status"
}

# on_idle_cores COMMAND...: runs the command only while no other process wants the processor. Use it with `start`, and
# only for work whose result does not depend on timing.
on_idle_cores() {
    chrt --idle --pid 0 $$
    # Linux may divide the time among sessions first, and the tests start each node in a new session. It accepts only one
    # such change in 100 ms from a user other than root.
    if [ -e /proc/$$/autogroup ]; then echo 19 >/proc/$$/autogroup || { sleep 1 && echo 19 >/proc/$$/autogroup; }; fi
    "$@"
}

# Stop the steps that are still running. Nobody has checked their results, so the script cannot have passed.
clean_up() {
    local status=$? name
    for name in "${!running[@]}"; do
        kill -- "-${running[$name]}" 2>/dev/null || kill "${running[$name]}" 2>/dev/null || true
        wait "${running[$name]}" || true
        cat "$work/$name.log"
        echo "=== $name: stopped, because the script ended before this step was finished"
        [ "$status" != 0 ] || status=1
    done
    if [ -e "$work/failures" ]; then
        cat "$work/failures"
        [ "$status" != 0 ] || status=1
    fi
    rm -rf "$work"
    echo "=== exit code $status after $SECONDS s"
    exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
