package mesh

import (
	"slices"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestSilentPeers(t *testing.T) {
	const never = 1000
	// All numbers are seconds. A handshakeEvery of 0 means that there has been none.
	for name, c := range map[string]struct{ packetEvery, handshakeEvery, silentFrom int64 }{
		"healthy":                        {25, 125, never},
		"every other keepalive is lost":  {50, 230, never},
		"cut":                            {never, never, 60},
		"cut in one direction":           {5, never, 240},
		"cut in one direction from boot": {5, 0, 60},
	} {
		t.Run(name, func(t *testing.T) {
			var m Mesh
			peer := wgtypes.Peer{PublicKey: wgtypes.Key{1}}
			peers := []metalv1.Peer{{Node: "h2", PublicKey: peer.PublicKey.String()}}
			for second := range int64(never) {
				peer.ReceiveBytes = second / c.packetEvery
				if c.handshakeEvery > 0 {
					peer.LastHandshakeTime = time.Unix(second/c.handshakeEvery, 0)
				}
				m.observe([]wgtypes.Peer{peer}, peers, time.Unix(1_800_000_000+second, 0))
				if got := m.SilentPeers(); slices.Contains(got, "h2") != (second >= c.silentFrom) {
					t.Fatalf("silent peers after %d seconds = %q", second, got)
				}
			}
		})
	}
}
