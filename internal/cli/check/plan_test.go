package check

import "testing"

func TestRing(t *testing.T) {
	for n := 2; n <= 9; n++ {
		guests := make([]*guest, n)
		for i := range guests {
			guests[i] = new(guest)
		}
		peers := map[*guest]*guest{}
		for _, round := range ring(guests) {
			busy := map[*guest]bool{}
			for _, p := range round {
				if busy[p.guest] || busy[p.peer] || peers[p.guest] != nil {
					t.Errorf("%d guests: one is used twice", n)
				}
				busy[p.guest], busy[p.peer] = true, true
				peers[p.guest] = p.peer
			}
		}
		for i, g := range guests {
			if peers[g] != guests[(i+1)%n] {
				t.Errorf("%d guests: guest %d is not paired with the next", n, i)
			}
		}
	}
}
