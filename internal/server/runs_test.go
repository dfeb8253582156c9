package server_test

import (
	"net/http"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestRunsReachOnlyTheirOwnObjects(t *testing.T) {
	s := servertest.New(t)
	servertest.Put(t, s, atlas.AddressPools, "lan", func(p *atlas.AddressPool) { p.Spec.Ranges = []string{"192.0.2.0/28"} })
	servertest.Put(t, s, atlas.VMs, "theirs", func(vm *atlas.VM) { vm.Labels = map[string]string{atlasv1.LabelOwner: "other"} })
	servertest.Put(t, s, atlas.VMs, "mine", func(vm *atlas.VM) { vm.Labels = map[string]string{atlasv1.LabelOwner: "uid"} })
	run := apitest.Client{T: t, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		server.ServeRun(s.Server, w, r, "prod", "uid")
	})}
	const own = `{"metadata":{"name":"ours","labels":{"freehold.dev/owner":"uid"}},"spec":{}}`
	for _, c := range []struct {
		method, path, body string
		want               int
	}{
		{"POST", "reserved-addresses", own, 201},
		{"GET", "reserved-addresses/ours", "", 200},
		{"GET", "reserved-addresses?labelSelector=freehold.dev/owner%3Duid", "", 200},
		{"POST", "reserved-addresses", strings.Replace(own, "uid", "other", 1), 403},
		{"POST", "vm-backups", own, 403},
		{"GET", "vm-backup-keys", "", 403},
		{"GET", "failover-plan", "", 403},
		{"GET", "virtual-machines", "", 403},
		{"GET", "virtual-machines?labelSelector=freehold.dev/owner%3Dother", "", 403},
		{"GET", "virtual-machines/theirs", "", 404},
		{"GET", "virtual-machines/events", "", 404},
		{"DELETE", "virtual-machines/theirs", "", 404},
		{"GET", "virtual-machines/theirs/usage", "", 403},
		{"POST", "virtual-machines", strings.Replace(own, "{}", `{"volumes":[{"name":"data"}]}`, 1), 403},
		{"PATCH", "virtual-machines/mine", `{"metadata":{"labels":null},"spec":{"volumes":[{"name":"data"}]}}`, 403},
		{"POST", "virtual-machines", strings.Replace(own, "{}", `{"nics":[{"network":"lan"}]}`, 1), 403},
		{"PATCH", "virtual-machines/mine", `{"spec":{"nics":[{"network":"lan"}]}}`, 403},
		{"POST", "virtual-machines", strings.Replace(own, "{}", `{"managementAccess":true}`, 1), 403},
		{"PATCH", "virtual-machines/mine", `{"spec":{"managementAccess":true}}`, 403},
		{"GET", "networks", "", 403},
		{"POST", "volumes", own, 403},
		{"GET", "volumes/data", "", 403},
		{"GET", "tenants", "", 403},
		{"DELETE", "address-pools/lan", "", 403},
	} {
		run.Do(c.method, "/api/v1/"+c.path, c.body).Want(c.want)
	}
}
