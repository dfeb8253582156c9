//go:build integration

package test

import (
	"net/http"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// simulator is a talosim process. Its machines keep running when the server stops.
type simulator struct{ *proctest.Simulator }

// simMachine is the simulator's view of a machine.
type simMachine struct {
	Address string `json:"address"`
	UUID    string `json:"uuid"`
	Stage   string `json:"stage"`
	BootID  string `json:"bootId"`
	// Endpoint of the cluster in the machine's configuration.
	Endpoint string `json:"endpoint"`
	Boots    int    `json:"boots"`
	Applies  int    `json:"applies"`
	Resets   int    `json:"resets"`
	Role     string `json:"role"`
	// Cluster identifies the cluster in the machine's configuration.
	Cluster string `json:"cluster"`
	// QuorumLosses counts the requested shutdowns that cost etcd its quorum.
	QuorumLosses int `json:"quorumLosses"`
}

// startSim starts n machines that do everything in milliseconds.
func startSim(t *testing.T, n int, args ...string) *simulator {
	t.Helper()
	return &simulator{proctest.StartSimulator(t, n, args...)}
}

func (s *simulator) machines(t *testing.T) []simMachine {
	t.Helper()
	var list struct{ Machines []simMachine }
	s.request(t, "GET", "/machines", "", &list)
	return list.Machines
}

// fault injects a fault into a machine. An empty fault clears all faults.
func (s *simulator) fault(t *testing.T, address, fault string) {
	t.Helper()
	if fault == "" {
		s.request(t, "DELETE", "/machines/"+address+"/faults", "", nil)
		return
	}
	s.request(t, "POST", "/machines/"+address+"/faults", fault, nil)
}

func (s *simulator) request(t *testing.T, method, path, body string, out any) {
	t.Helper()
	resp := apitest.Client{T: t, URL: s.ControlURL}.Do(method, path, body)
	if resp.Status >= 300 {
		t.Fatalf("talosim: %s: status %d: %s", resp.Request, resp.Status, resp.Body)
	}
	if out != nil {
		resp.Decode(out)
	}
}

// register registers machines with the server.
func (p *server) register(t *testing.T, addresses []string) {
	t.Helper()
	for _, a := range addresses {
		p.want(http.StatusCreated, "POST", "/api/v1/machines", `{"spec":{"managementAddress":"`+a+`:50000"}}`)
	}
}
