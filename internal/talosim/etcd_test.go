package talosim

import (
	"errors"
	"testing"
)

func TestPrepareJoin(t *testing.T) {
	voter, learner := member{ID: 1, Name: "a"}, member{ID: 2, Name: "b", Learner: true}
	up := []view{{etcd: 1, online: true}}
	for _, test := range []struct {
		name      string
		members   []member
		views     []view
		joins     string
		remaining int
		err       error
	}{
		{"before bootstrap", nil, nil, "a", 0, errNotBootstrapped},
		{"a new machine", []member{voter}, up, "b", 1, nil},
		{"without quorum", []member{voter}, nil, "b", 0, errNoQuorum},
		{"another learner exists", []member{voter, learner}, up, "c", 0, errTooManyLearners},
		{"replaces its own learner", []member{voter, learner}, up, "b", 1, nil},
	} {
		remaining, err := prepareJoin(test.members, test.views, test.joins)
		if len(remaining) != test.remaining || !errors.Is(err, test.err) {
			t.Errorf("%s: remaining members %v, error %v", test.name, remaining, err)
		}
	}
}
