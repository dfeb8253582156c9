package backups

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // a schedule must mean the same on a machine without a time zone database

	"github.com/robfig/cron/v3"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
)

const (
	minInterval = time.Minute
	// firstRetry is the time from a bad backup to the next. It doubles with each further one.
	firstRetry = 15 * time.Minute
	// A backup is overdue once it is late by the schedule's interval, within these bounds.
	minGrace, maxGrace = 15 * time.Minute, 6 * time.Hour
)

// schedule says when backups are due, and in which time zone days begin.
type schedule struct {
	cron.Schedule
	zone *time.Location
}

func parseSchedule(text string) (s schedule, err error) {
	s.zone = time.UTC
	if zoned, ok := strings.CutPrefix(text, "CRON_TZ="); ok {
		var name string
		name, text, _ = strings.Cut(zoned, " ")
		if s.zone, err = time.LoadLocation(name); err != nil || s.zone == time.Local {
			return s, errors.New("must name a time zone such as Europe/Berlin")
		}
	}
	if s.Schedule, err = cron.ParseStandard("CRON_TZ=" + s.zone.String() + " " + text); err != nil {
		return s, fmt.Errorf(`must be a cron expression such as "0 2 * * *", or an interval such as "@every 6h": %w`, err)
	}
	if every, ok := s.Schedule.(cron.ConstantDelaySchedule); ok && every.Delay < minInterval {
		return s, errors.New("must have an interval of at least 1m")
	}
	fields, _ := s.Schedule.(*cron.SpecSchedule)
	noMinute := fields != nil && fields.Minute == 0 // Next would search for it at length
	if noMinute || s.Next(time.Unix(0, 0)).IsZero() {
		return s, errors.New("must name a time that exists")
	}
	return s, nil
}

// nextBackup returns when a VM is due, given the backups that the policy has taken of it. It returns
// the zero time while one is unfinished. Times that were missed result in a single backup.
func (s schedule) nextBackup(taken series, now time.Time) time.Time {
	if taken.latest(atlas.BackupUnfinished) != nil {
		return time.Time{}
	}
	if len(taken) == 0 {
		return now
	}
	last := timeOf(taken[0])
	due := s.Next(last)
	bad := slices.IndexFunc(taken, isGood)
	if bad < 0 {
		bad = len(taken)
	}
	if bad == 0 {
		return due
	}
	const maxDoublings = 10
	return earliest(due, last.Add(firstRetry<<min(bad-1, maxDoublings)))
}

// overdueAt returns when a backup that is due at the given time needs attention.
func (s schedule) overdueAt(due time.Time) time.Time {
	next := s.Next(due)
	interval := s.Next(next).Sub(next)
	return due.Add(min(max(interval, minGrace), maxGrace))
}

// earliest returns the earlier of two times, where zero means never.
func earliest(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}

// coverage is how well a policy protects one VM.
type coverage struct {
	// due is when to take the next backup, and overdueAt when its absence becomes a problem. Either may be zero.
	due, overdueAt time.Time
	// awaitsFirst is set while the policy has no good backup of the VM.
	awaitsFirst bool
	// problem says why the VM needs attention, if it does.
	problem string
}

// cover returns the coverage of a VM with the given backups. Any good backup makes up for a bad or late one.
func (p *policy) cover(all series, now time.Time) coverage {
	all = all.until(now)
	taken := all.takenBy(p.Name)
	c := coverage{due: p.schedule.nextBackup(taken, now), awaitsFirst: taken.latest(isGood) == nil}
	switch unfinished := taken.latest(atlas.BackupUnfinished); {
	case !c.awaitsFirst:
		c.overdueAt = p.schedule.overdueAt(p.schedule.Next(timeOf(all.latest(isGood))))
	case unfinished != nil:
		c.overdueAt = p.schedule.overdueAt(unfinished.CreatedAt)
	}
	last := all.latest(func(b *atlas.Backup) bool { return isGood(b) || (isBad(b) && b.Status.Policy == p.Name) })
	switch {
	case last != nil && last.Status.State == atlasv1.BackupFailed:
		c.problem = "backup " + last.Name + " has failed"
	case last != nil && last.Status.State == atlasv1.BackupDamaged:
		c.problem = "backup " + last.Name + " is damaged"
	case last != nil && isUnreachable(last):
		c.problem = "the blob store is unreachable"
	case !c.overdueAt.IsZero() && !now.Before(c.overdueAt):
		c.problem = "its backup is overdue"
	}
	return c
}
