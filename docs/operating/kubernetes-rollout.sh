#!/bin/sh
# Replaces the pods of kubernetes.yaml that are older than its pod template, one at a time, in the
# current namespace of kubectl. It is safe to interrupt and repeat.
#
#     kubernetes-rollout.sh [POD...]      only these pods; by default all
#
# Pods are evicted, not deleted, so the API server enforces the disruption budget even if another
# pod fails between a check of this script and the eviction.
#
# Shells ignore `set -e` in conditions and pipelines, and some also inside `$(...)`. Every result of
# kubectl is therefore assigned to a variable in the main shell, and checked explicitly.
set -eu

fail() {
    echo "the rollout is incomplete: ${1:-kubectl failed}. Correct that, and run this script again." >&2
    exit 1
}

statefulset() { kubectl get statefulset consensus --output "jsonpath={$1}"; }

# Sets `remaining` to the outdated pods, those that are not ready first: replacing them costs no
# availability.
list_outdated() {
    revision=$(statefulset .status.updateRevision) || fail
    [ -n "$revision" ] || fail "the StatefulSet has no revision"
    ready='{.status.conditions[?(@.type=="Ready")].status}'
    pods=$(kubectl get pods --selector "app=consensus,controller-revision-hash!=$revision" --output \
        "jsonpath={range .items[*]}$ready,{.metadata.name},{.metadata.uid},{.metadata.deletionTimestamp}{'\n'}{end}") || fail
    remaining=$(echo "$pods" | grep -E ",(${names:-[^,]+})," | LC_ALL=C sort)
}

# Reads the pods themselves, because the StatefulSet's status can lag behind them.
all_are_available() {
    states=$(kubectl get pods --selector app=consensus --output \
        "jsonpath={range .items[*]}{.status.conditions[?(@.type=='Ready')].status}{.metadata.deletionTimestamp}{'\n'}{end}") || fail
    available=$(statefulset .status.availableReplicas) || fail
    [ "$(echo "$states" | grep -cx True)" = "$replicas" ] && [ "$available" = "$replicas" ]
}

evict() {
    printf '{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"%s"},"deleteOptions":{"preconditions":{"uid":"%s"}}}' "$1" "$2" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" --filename - 2>&1
}

reported=
report() {
    [ "$1" = "$reported" ] || echo "$1"
    reported=$1
}

for pod in "$@"; do kubectl get pod "$pod" >/dev/null || fail; done
names=$(IFS='|' && echo "${*:-}")
namespace=$(statefulset .metadata.namespace) || fail
replicas=$(statefulset .spec.replicas) || fail
# The controller computes the new revision some time after the template has changed.
generation=$(statefulset .metadata.generation) || fail
while :; do
    observed=$(statefulset .status.observedGeneration) || fail
    [ "${observed:-0}" -ge "$generation" ] && break
    sleep 1
done

while :; do
    list_outdated
    IFS=, read -r is_ready pod uid deleted <<END
$remaining
END
    if [ -n "$deleted" ]; then
        report "waiting for $pod to stop"
    elif { [ -z "$pod" ] || [ "$is_ready" = True ]; } && ! all_are_available; then
        report "waiting until all pods are available"
    elif [ -z "$pod" ]; then
        echo "done"
        exit
    elif response=$(evict "$pod" "$uid"); then
        report "evicted $pod"
    else
        case $response in
            # The disruption budget forbids it for now, or the pod was replaced in the meantime.
            *TooManyRequests* | *"disruption budget"* | *Conflict* | *NotFound*) report "cannot evict $pod yet: $response" ;;
            *) fail "cannot evict $pod: $response" ;;
        esac
    fi
    sleep 1
done
