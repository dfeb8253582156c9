package spelling

import "testing"

func TestClosest(t *testing.T) {
	for word, want := range map[string]string{"REDY": "Ready", "reads": "Ready", "read": "read", "readyyy": "Ready", "readyyyy": "", "other": ""} {
		if got := Closest(word, []string{"Ready", "read"}, 2); got != want {
			t.Errorf("Closest(%q) = %q, want %q", word, got, want)
		}
	}
}
