package host

import (
	"net/netip"
	"reflect"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func (w *fakeHost) SetManagementEndpoints(all []metalv1.ManagementEndpoints) { w.closed = all }

func (w *fakeHost) Listeners() metalv1.Listeners { return metalv1.Listeners{} }

func TestManagementEndpointsSurviveARestart(t *testing.T) {
	s, before, after := openStore(t), &fakeHost{}, &fakeHost{}
	service := newService(t, s, before, nil)
	want := []metalv1.ManagementEndpoints{{Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1")}, TCP: []uint16{9000}}}
	if _, err := service.Sync(t.Context(), SyncRequest{ManagementEndpoints: want}); err != nil {
		t.Fatal(err)
	}
	if err := newService(t, s, after, nil).LoadManagementEndpoints(t.Context()); err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(before.closed, want) || !reflect.DeepEqual(after.closed, want) {
		t.Errorf("closed endpoints = %v, and %v after a restart", before.closed, after.closed)
	}
}
