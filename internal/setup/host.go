package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/metal/preflight"
)

func (in *installer) planHost(ctx context.Context, p *plan) error {
	if in.noHost {
		return nil
	}
	if err := in.requireService(ctx, hostService); err != nil {
		return fmt.Errorf("%w, or add --no-host to run no VMs here", err)
	}
	report, err := in.checkHost(ctx, in.allowEmulation)
	if err != nil {
		return err
	}
	p.membership = report.Membership
	if err := p.checkMembership(); err != nil {
		return err
	}
	emulate := in.allowEmulation
	if report.Failed(preflight.KVM) && in.Asks() {
		const question = "KVM is unavailable; virtualization may be disabled in the firmware settings.\nEmulate VMs instead, which is much slower?"
		if err := in.Ask(ctx, question); err != nil {
			return err
		}
		emulate = true
		if report, err = in.checkHost(ctx, emulate); err != nil {
			return err
		}
	}
	if emulate {
		p.hostChanges["allow-emulation"] = true
	}
	for _, r := range report.Results {
		notJoinedYet := r.Name == preflight.Credentials && r.Status == preflight.Warn
		if r.Status != preflight.OK && !notJoinedYet {
			in.report(string(r.Status), r.Name, "%s", r.Detail)
		}
	}
	if err := report.Err(); err != nil {
		return fmt.Errorf("%w; metald's settings are in %s", err, hostSettingsFile)
	}
	in.report("ok", "VMs", "this machine can run them")
	p.hostName, err = in.hostName(p)
	return err
}

func (in *installer) checkHost(ctx context.Context, emulate bool) (preflight.Report, error) {
	args := []string{"check", "--json", "--config", hostSettingsFile}
	if emulate {
		args = append(args, "--allow-emulation")
	}
	// The command also fails if a check does, which its report shows.
	out, runErr := in.exec(ctx, "", "metald", args...)
	var report preflight.Report
	if err := json.Unmarshal([]byte(out), &report); err != nil {
		return report, fmt.Errorf("check this machine: %w", cmp.Or(runErr, err))
	}
	return report, nil
}

// checkMembership returns an error if the host has joined any server but the one on this machine.
func (p *plan) checkMembership() error {
	if p.membership == nil {
		return nil
	}
	fingerprint, err := p.fingerprint()
	if err == nil && fingerprint == p.membership.Fingerprint {
		return nil
	}
	return fmt.Errorf("this machine is the host %s of another or an earlier server, at %s; "+
		"to move it, add --no-host, and then run the printed 'metald join' here with --force", p.membership.Name, p.membership.Registration.ServerURL)
}

func (in *installer) hostName(p *plan) (string, error) {
	if p.membership != nil {
		if in.name != "" && in.name != p.membership.Name {
			return "", fmt.Errorf("--name: this machine has already joined as %s", p.membership.Name)
		}
		return p.membership.Name, nil
	}
	full, _ := os.Hostname() // an empty name is reported below
	short, _, _ := strings.Cut(strings.ToLower(full), ".")
	name := cmp.Or(in.name, short)
	if len(validation.IsDNS1123Label(name)) > 0 {
		return "", fmt.Errorf("%q is not a valid host name; set --name to at most 63 lowercase letters, digits and hyphens", name)
	}
	return name, nil
}

// ensureHost joins the host unless the server knows it at its present address, and waits until it is ready.
func (in *installer) ensureHost(ctx context.Context, c *client.Client, p *plan, fingerprint string) error {
	host, err := client.Hosts(c).Get(ctx, p.hostName)
	if err != nil && !client.IsNotFound(err) {
		return fmt.Errorf("get host %s: %w", p.hostName, err)
	}
	exists := err == nil
	sameAddress := exists && host.Status.Registration.Address == p.address.Addr()
	if exists && !sameAddress && p.membership == nil {
		return fmt.Errorf("the machine at %s is already the host %s; set --name", host.Status.Registration.Address, p.hostName)
	}
	joined := sameAddress && p.membership != nil && p.membership.Registration.ServerURL == p.serverURL()
	if !joined {
		if err := in.join(ctx, c, p, fingerprint); err != nil {
			return err
		}
	}
	// An interrupted run may have joined without restarting metald.
	restart := !joined || hostReady(host) != nil
	if err := in.startService(ctx, hostService, hostSettingsFile, p.hostChanges, restart); err != nil {
		return err
	}
	err = in.waitFor(ctx, hostService, func(ctx context.Context) (err error) {
		if host, err = client.Hosts(c).Get(ctx, p.hostName); err != nil {
			return err
		}
		if err := hostReady(host); err != nil {
			return err
		}
		// The server takes a while to notice that a host has stopped.
		address := net.JoinHostPort(p.address.Addr().String(), strconv.Itoa(host.Status.Registration.APIPort))
		conn, err := (&net.Dialer{Timeout: in.timeout}).DialContext(ctx, "tcp", address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err != nil {
		return err
	}
	capacity := host.Status.Capacity
	in.report("ok", "host", "%s offers %.1f GiB of memory and %.0f GiB of disk", p.hostName, float64(capacity.MemoryMiB)/1024, float64(capacity.DiskMiB)/1024)
	if host.Spec.Unschedulable || host.Spec.Drain {
		in.report("warn", "host", "it takes no VMs until you run 'freehold uncordon host %s'", p.hostName)
	}
	return nil
}

func (in *installer) join(ctx context.Context, c *client.Client, p *plan, fingerprint string) error {
	token, err := client.HostTokens(c).Create(ctx, &atlasv1.HostToken{})
	if err != nil {
		return fmt.Errorf("create a host token: %w", err)
	}
	args := []string{
		"join", "--config", hostSettingsFile, "--server", p.serverURL(), "--fingerprint", fingerprint,
		"--name", p.hostName, "--address", p.address.Addr().String(), "--token", "-",
	}
	if p.membership != nil && p.membership.Registration.ServerURL != p.serverURL() {
		in.report("warn", "server", "it has moved from %s; other hosts and nodes that use that URL must join again", p.membership.Registration.ServerURL)
		// The key shows that it is the same server, so the host's VMs are its own.
		args = append(args, "--force")
	}
	_, err = in.exec(ctx, token.Status.Token, "metald", args...)
	return err
}

// hostReady returns the reason why a host is not ready, or nil.
func hostReady(host *atlasv1.Host) error {
	ready := meta.FindCondition(host.Status.Conditions, meta.ConditionReady)
	if ready == nil {
		return errors.New("the server has not contacted the host yet")
	}
	if ready.Status != meta.ConditionTrue {
		return fmt.Errorf("%s: %s", ready.Reason, ready.Message)
	}
	return nil
}
