package backups

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
)

func TestRetained(t *testing.T) {
	var times []time.Time
	for _, text := range []string{"2027-01-04 10", "2027-01-03 23", "2027-01-03 02", "2026-12-31 02", "2026-12-27 02", "2026-01-04 02"} {
		times = append(times, must(time.Parse("2006-01-02 15", text)))
	}
	for _, test := range []struct {
		rules      atlasv1.Retention
		zone, want string
	}{
		{atlasv1.Retention{}, "UTC", "x....."},
		{atlasv1.Retention{Last: 3}, "UTC", "xxx..."},
		{atlasv1.Retention{Last: 9}, "UTC", "xxxxxx"},
		{atlasv1.Retention{Daily: 5}, "UTC", "xx.xxx"},
		{atlasv1.Retention{Daily: 2}, "Europe/Berlin", "x.x..."},
		{atlasv1.Retention{Weekly: 3}, "UTC", "xx..x."},
		{atlasv1.Retention{Monthly: 3}, "UTC", "x..x.x"},
		{atlasv1.Retention{Daily: 2, Monthly: 2}, "UTC", "xx.x.."},
	} {
		got := ""
		for _, keep := range retained(test.rules, times, must(time.LoadLocation(test.zone))) {
			got += map[bool]string{true: "x", false: "."}[keep]
		}
		if got != test.want {
			t.Errorf("%+v in %s keeps %s, want %s", test.rules, test.zone, got, test.want)
		}
	}
}

// history returns backups of the policy "all", one step apart, of which the first is at last. Each letter is
// a backup: good, unverified, manual, protected, failed, failed with leftovers, damaged or running.
func history(letters string, last time.Time, step time.Duration) (all series) {
	states := map[rune]atlasv1.BackupState{'f': atlasv1.BackupFailed, 'l': atlasv1.BackupFailed, 'd': atlasv1.BackupDamaged, 'r': atlasv1.BackupRunning}
	for i, letter := range letters {
		at := last.Add(-step * time.Duration(i))
		b := &atlas.Backup{Name: fmt.Sprint(i), CreatedAt: at}
		b.Status = atlasv1.VMBackupStatus{State: cmp.Or(states[letter], atlasv1.BackupStored), TakenAt: at}
		b.Status.Conditions = []meta.Condition{{Type: meta.ConditionReady, LastTransitionTime: at}}
		atlas.SetCondition(&b.Status.Readiness, conditionVerified, letter != 'u', "", "")
		if letter != 'm' {
			b.Status.Policy = "all"
		}
		if letter == 'l' {
			b.Status.Location = "somewhere"
		}
		if letter == 'p' {
			b.Annotations = map[string]string{meta.AnnotationProtected: "true"}
		}
		all = append(all, b)
	}
	return all
}

func dailyPolicy() *policy {
	spec := atlasv1.VMBackupPolicySpec{Schedule: "CRON_TZ=Europe/Berlin 0 3 * * *", Retention: atlasv1.Retention{Last: 2}}
	return must(parsePolicy(&atlas.BackupPolicy{Name: "all", Spec: spec}, nil))
}

func TestPolicySkipsOnlyTheVMsOfChecks(t *testing.T) {
	for _, test := range []struct {
		name, runID string
		selected    bool
	}{
		{"check-abc-1", "abc", false},
		{"db", "abc", true},
		{"check-other-1", "abc", true},
		{"check--1", "", true},
	} {
		vm := &atlas.VM{Name: test.name, Labels: map[string]string{atlasv1.LabelCheck: test.runID}}
		if got := dailyPolicy().selects(vm); got != test.selected {
			t.Errorf("%+v: selected is %t", test, got)
		}
	}
}

func TestExpired(t *testing.T) {
	now := time.Now()
	for letters, want := range map[string]string{"gggg": "23", "uugg": "", "mpggpmg": "6", "fffffg": "34", "dddddg": "", "gdfdf": "34", "udddd": "", "gffl": ""} {
		got := ""
		for _, e := range dailyPolicy().expired(history(letters, now, 24*time.Hour), now) {
			got += e.backup.Name
		}
		if got != want {
			t.Errorf("of %s, %q have expired, want %q", letters, got, want)
		}
	}
}

func TestCover(t *testing.T) {
	const day, never = 24 * time.Hour, -1
	last := time.Date(2027, 1, 4, 2, 0, 0, 0, time.UTC)
	for _, test := range []struct {
		letters  string
		now, due time.Duration // since the last backup
		problem  string
	}{
		{"", time.Hour, time.Hour, ""},
		{"g", day + time.Hour, day, ""},
		{"g", day + maxGrace, day, "its backup is overdue"},
		{"g", -day, -day, ""},
		{"r", time.Hour, never, ""},
		{"r", maxGrace, never, "its backup is overdue"},
		{"rf", 0, never, "backup 1 has failed"},
		{"fg", 0, firstRetry, "backup 0 has failed"},
		{"dffg", 0, 4 * firstRetry, "backup 0 is damaged"},
		{"dddddddddddd", 0, day, "backup 0 is damaged"},
		{"gf", 0, day, ""},
		{"mfg", 0, firstRetry - day, ""},
	} {
		c := dailyPolicy().cover(history(test.letters, last, day), last.Add(test.now))
		due := c.due.Sub(last)
		if c.due.IsZero() {
			due = never
		}
		if due != test.due || c.problem != test.problem {
			t.Errorf("%+v: due after %s, with the problem %q", test, due, c.problem)
		}
	}
}

func TestValidatePolicy(t *testing.T) {
	invalid := map[atlasv1.VMBackupPolicySpec]string{
		{Schedule: "@daily", Selector: "a b"}:                          "spec.selector",
		{Schedule: "@daily", Retention: atlasv1.Retention{Weekly: -1}}: "spec.retention.weekly",
	}
	for _, text := range []string{"daily", "@every 1s", "0 0 30 2 *", ", * * * *", "TZ=UTC", "CRON_TZ=UTC", "CRON_TZ=Local @daily", "CRON_TZ=Mars @daily"} {
		invalid[atlasv1.VMBackupPolicySpec{Schedule: text}] = "spec.schedule"
	}
	for spec, want := range invalid {
		if errs := validatePolicy(&spec); len(errs) != 1 || errs[0].Field != want {
			t.Errorf("%+v: got %v, want an error for %s", spec, errs, want)
		}
	}
}
