package rollout

import hubv1 "freehold.dev/freehold/api/hub"

// catchUp gives the stable revision to nodes that missed it. Their failures cause no rollback, because
// the version has passed elsewhere. Late canaries are reverted; other agents fall back or recover by themselves.
func (d *decision) catchUp() {
	d.assessAll(d.status.Stable)
	for _, m := range d.members {
		switch {
		case m.state != failed || m.online():
		case d.vanished(m):
			m.state, m.cause = halted, m.problem(hubv1.ReasonNodeLost, "it went offline after its update")
		default:
			m.state, m.cause = offline, nil
		}
	}
	d.revertHarmed()
	if !d.holdCatchUp() {
		d.startLate()
	}
	d.restart()
}

// startLate updates pending nodes. It makes them late canaries if the version has proved little so far:
// it has passed on fewer than half of the nodes or, for a node with traffic, only on idle ones.
func (d *decision) startLate() {
	n := d.count()
	var passedNodes int
	var sawTraffic bool
	for _, m := range d.members {
		if c := m.step.Claim; c != nil && c.Passed && c.Revision == d.status.Stable.Revision {
			passedNodes++
			sawTraffic = sawTraffic || c.Comparison.After.Delivered > 0 || m.Traffic.Usual.Delivered > 0
		}
	}
	minority := 2*passedNodes < len(d.members)
	for _, m := range d.start(d.status.Stable, d.maxUnavailable()-n[updating]) {
		c := m.step.Claim
		firstTraffic := !sawTraffic && c.Previous.Traffic.ReceivedPerSecond > 0
		c.LateCanary = (minority || firstTraffic) && !d.replicated()
	}
}

// holdCatchUp reports whether a late canary keeps the other late nodes waiting, and records why.
func (d *decision) holdCatchUp() bool {
	othersWait := d.count()[pending] > 0
	var canaries []*member
	var compared bool
	for _, m := range d.members {
		c := m.step.Claim
		switch {
		case c == nil || !c.LateCanary:
			continue
		case othersWait && m.state == failed && c.Comparison.Verdict == hubv1.VerdictErrorsIncreased:
			m.state = halted
		case !othersWait && m.state == halted && !m.online():
			m.state, m.cause = offline, nil // there is no node to protect
		}
		if othersWait || m.state == halted || m.state == recovering {
			canaries = append(canaries, m)
		}
		compared = compared || (c.Passed && c.Previous.Traffic.ReceivedPerSecond > 0)
	}
	if d.hold(canaries) {
		return true
	}
	for _, m := range canaries {
		undecided := m.state == updating || m.state == soaking
		if undecided && !compared && d.onTrial(m) {
			return true
		}
	}
	return false
}
