# Sourced by a shell that uses the cluster in $DIR, whose API server is at $API.
export KUBECONFIG=$DIR/state/admin.conf HOME=$DIR/state

# There is no network for Services, and this kernel has no modules.
helm() {
    [[ $1 != install && $1 != upgrade ]] || set -- "$@" --set "apiServer.host=$API,modulesDirectory=${MODULES-}"
    command helm "$@"
}

blkrepl() { kubectl exec -n blkrepl ds/blkrepl-node -- blkrepl "$@"; }
