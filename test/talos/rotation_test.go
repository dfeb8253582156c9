//go:build integration && soak

package talos

import "time"

const bootstrapTokens = "kubectl -n kube-system get secrets --field-selector type=bootstrap.kubernetes.io/token -o 'jsonpath={.items[*].data.token-secret}'"

// rotate replaces all credentials of the tenant whose machines have the given addresses. It keeps the
// old ones for expectOldCredentialsRefused.
func (l *lab) rotate(addresses ...string) {
	l.t.Helper()
	l.run("cp kubeconfig old.kubeconfig && cp talosconfig old.talosconfig && %s >old.token", bootstrapTokens)
	proxies := l.run("kubectl -n kube-system get pods -l k8s-app=kube-proxy -o name | xargs")
	l.run("freehold rotate tenant lab")
	// The whole rotation outlasts the timeout of one command.
	for _, phases := range []string{"renewing|revoking|staging|rebooting|complete", "rebooting|complete", "complete"} {
		l.until("freehold get tenant lab -o jsonpath={.status.rotation.phase} | grep -Ex '%s'", phases)
	}
	l.untilReady()
	l.run("freehold kubeconfig lab --file kubeconfig && freehold talosconfig lab --file talosconfig")
	l.run("kubectl wait nodes --all --for=condition=Ready --timeout %s", 5*time.Minute)
	l.expect("^$", "kubectl -n kube-system get %s --ignore-not-found", proxies)
	l.expectOldCredentialsRefused(addresses...)
}

// expectOldCredentialsRefused checks the credentials from before rotate. Its clients accept the
// machines' new certificates, so only the machines can refuse them.
func (l *lab) expectOldCredentialsRefused(addresses ...string) {
	l.t.Helper()
	l.expect("Unauthorized|provide credentials", "kubectl --kubeconfig old.kubeconfig --insecure-skip-tls-verify get nodes 2>&1 || true")
	l.run(`token=$(%s) && test -n "$token" && test "$token" != "$(cat old.token)"`, bootstrapTokens)
	l.run(`sed "s|^ *ca: .*|$(grep '^ *ca: ' talosconfig)|" old.talosconfig >leaked.talosconfig`)
	for _, address := range addresses {
		l.until("talosctl -e %[1]s -n %[1]s read /proc/uptime", address)
		l.run("! talosctl --talosconfig leaked.talosconfig -e %[1]s -n %[1]s read /proc/uptime", address)
	}
}
