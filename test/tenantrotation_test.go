//go:build integration

package test

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	talosclient "github.com/siderolabs/talos/pkg/machinery/client"
	clientconfig "github.com/siderolabs/talos/pkg/machinery/client/config"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/clientcmd"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// listNodes uses a kubeconfig without verifying the server, so that only the server can refuse it.
func listNodes(t *testing.T, kubeconfig []byte) error {
	t.Helper()
	config, err := clientcmd.RESTConfigFromKubeConfig(kubeconfig)
	pathtest.Must(t, err)
	config.CAData = nil
	config.Insecure = true
	_, err = corev1.NewForConfigOrDie(config).Nodes().List(t.Context(), metav1.ListOptions{})
	return err
}

// dialTalos is like listNodes for a talosconfig.
func dialTalos(t *testing.T, talosconfig []byte) error {
	t.Helper()
	config, err := clientconfig.FromBytes(talosconfig)
	pathtest.Must(t, err)
	context := config.Contexts[config.Context]
	certificate, err := talosclient.CertificateFromConfigContext(context)
	pathtest.Must(t, err)
	conn, err := tls.Dial("tcp", context.Endpoints[0]+":50000",
		&tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{*certificate}, NextProtos: []string{"h2"}})
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = conn.Read(make([]byte, 1)) // The server speaks first, unless it rejects the certificate.
	return err
}

// TestRotateTenant kills the server in each phase of a rotation, and then restores a backup from before it.
func TestRotateTenant(t *testing.T) {
	t.Parallel()
	const tenant = "/api/v1/tenants/prod"
	sim := startSim(t, 3)
	p := startServer(t, t.TempDir(), "--change-settle", "300ms")
	p.register(t, sim.Addresses)
	p.create(t, "prod", 1, 1)
	p.untilReady(t, "prod")
	download := func(name string) []byte {
		status, data := p.call("GET", tenant+"/"+name, "")
		if status != http.StatusOK {
			t.Fatalf("get %s: %d %s", name, status, data)
		}
		return data
	}
	oldKubeconfig, oldTalosconfig := download("kubeconfig"), download("talosconfig")
	oldState := p.want(http.StatusOK, "GET", tenant+"/state/versions", "").items()[0].num("version")
	backup := filepath.Join(t.TempDir(), "freehold.backup")
	run(t, "backup", backup, "--data", p.dir)

	p.wantRefusal(t, http.StatusConflict, "POST", tenant+"/cancel-rotation", "", "no rotation in progress")
	p.want(http.StatusAccepted, "POST", tenant+"/rotate", "{}")
	p.wantRefusal(t, http.StatusConflict, "POST", tenant+"/rotate", "{}", "already being rotated")
	for phase := ""; phase != "complete"; p.crash(t) {
		o := wait.Within(t, 3*time.Minute, "the phase after "+phase, func() (object, bool) {
			o := p.want(http.StatusOK, "GET", tenant, "")
			return o, o.str("status.rotation.phase") != phase
		})
		phase = o.str("status.rotation.phase")
		t.Log("killing the server in the phase", phase)
	}
	p.untilReady(t, "prod")
	talosconfig := download("talosconfig")
	expectRotated := func() {
		t.Helper()
		pathtest.Must(t, listNodes(t, download("kubeconfig")))
		pathtest.Must(t, dialTalos(t, download("talosconfig")))
		if errKubernetes, errTalos := listNodes(t, oldKubeconfig), dialTalos(t, oldTalosconfig); errKubernetes == nil || errTalos == nil {
			t.Fatalf("the old kubeconfig gets %v and the old talosconfig %v, want both to be refused", errKubernetes, errTalos)
		}
	}
	expectRotated()
	p.wantRefusal(t, http.StatusConflict, "POST", fmt.Sprintf("%s/state/versions/%d/restore", tenant, oldState), "", "before a rotation")

	p.Kill()
	dir := filepath.Join(t.TempDir(), "data")
	run(t, "restore", backup, "--data", dir)
	p = startServer(t, dir)
	wait.Until(t, "the restored server says what to do", func() (string, bool) {
		_, data := p.call("GET", "/api/v1/differences/tenant-prod", "")
		return string(data), strings.Contains(string(data), "freehold rotate tenant prod --adopt --talosconfig")
	})
	p.wantRefusal(t, http.StatusConflict, "POST", tenant+"/adopt-credentials", importRequest(string(oldTalosconfig)), "talosconfig of the new CA")
	p.want(http.StatusOK, "POST", tenant+"/adopt-credentials", importRequest(string(talosconfig)))
	p.untilReady(t, "prod")
	// OpenTofu installs the new worker from the secrets in its state.
	p.change(t, tenant+"/node-groups/prod-worker", func(spec map[string]any) { spec["count"] = 2 })
	p.untilActive(t, "prod", 3)
	expectRotated()
}
