package sandbox

import (
	"os"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

func TestLocalNodeIsRegisteredAtEachStart(t *testing.T) {
	s := servertest.New(t)
	h := s.Admin.Hub()
	register := func(state string) {
		t.Helper()
		if token, err := registerLocalNode(t.Context(), h); err != nil || token == "" {
			t.Fatalf("%s node: token %q, error %v", state, token, err)
		}
		if n, err := h.Node(t.Context(), localNode); err != nil || n.Deleting {
			t.Fatalf("%s node: got %+v, error %v", state, n, err)
		}
	}
	register("new")
	register("pending")
	servertest.Put(t, s, hub.Nodes, localNode, func(n *hub.Node) {
		n.Status.Presence, n.Status.Credential = hubv1.PresenceOffline, &hub.Credential{}
	})
	register("offline")

	// A stream delays the deletion of its node.
	var options client.MutationOptions
	config, err := h.PublishConfig(t.Context(), hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: "command: /bin/true"}, options)
	if err != nil {
		t.Fatal(err)
	}
	desired := hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: config.ConfigVersion}
	if _, err := h.SetDesiredState(t.Context(), localNode, "orders", desired, options); err != nil {
		t.Fatal(err)
	}
	if deletion, err := h.DeleteNode(t.Context(), localNode, false, options); err != nil || deletion.Deleted {
		t.Fatalf("DeleteNode = %+v, %v; want a pending deletion", deletion, err)
	}
	register("deleting")
}
