package talos

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"syscall"
	"unicode"
	"unicode/utf8"

	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const maxMessageBytes = 2000

// operation holds the wording of diagnostics for one kind of request.
type operation struct {
	// In a diagnostic, activity follows the word "while", failure follows the machine's name, and
	// remedy is the last paragraph.
	activity, failure, remedy string
}

var (
	applying = operation{"applying its configuration", "rejected its configuration",
		"Its previous configuration, if any, is unchanged. Correct the configuration or config_patches, and apply again."}
	bootstrapping      = operation{"bootstrapping etcd", "failed to bootstrap etcd", "Bootstrap exactly one control plane machine."}
	fetchingKubeconfig = operation{"fetching a kubeconfig", "did not return a kubeconfig", "Use a control plane machine of a bootstrapped cluster."}
	resetting          = operation{"resetting it", "rejected the reset",
		"If it cannot leave its cluster gracefully, apply on_destroy = { reset = true, graceful = false } first."}
)

// explain converts an error to a diagnostic. redact is applied to messages from the machine.
func explain(m *machine, op operation, err error, redact func(string) string) (summary, detail string) {
	activity := op.activity
	name := m.node
	if m.target.Indirect() {
		name += " (reached through " + m.target.Endpoint() + ")"
	}
	message := func(e error) string {
		text := e.Error()
		if callErr, ok := errors.AsType[*machineapi.Error](e); ok {
			text = callErr.Message // The diagnostic already names the machine and the operation.
		}
		text = redact(strings.TrimSpace(text))
		if len(text) > maxMessageBytes {
			text = strings.ToValidUTF8(text[:maxMessageBytes], "") + "…"
		}
		return text
	}
	var timedOut *timeoutError
	var stopped *interruptedError
	switch {
	case errors.As(err, &stopped):
		return "Interrupted at " + name,
			fmt.Sprintf("The run was stopped while %s. Completed changes are kept; run again to continue.\n\nLast error: %s",
				activity, message(stopped.last))
	case isWrongMachine(err):
		return name + " is not the expected machine",
			fmt.Sprintf("While %s: %s. It was not modified.\n\nCheck the address and hardware_ids.", activity, message(err))
	case errors.Is(err, machineapi.ErrForeign):
		return name + " belongs to another cluster", fmt.Sprintf("The machine at %s is already configured, and its certificate is not signed by this "+
			"cluster's CA. It was not modified.\n\nCheck the address. To use the machine in this cluster, reset it first "+
			"(talosctl reset --system-labels-to-wipe STATE --system-labels-to-wipe EPHEMERAL --reboot, with the other cluster's talosconfig), "+
			"or boot it from Talos installation media into maintenance mode.", m.target.Endpoint())
	case errors.Is(err, errUnconfigured):
		return name + " has no configuration", fmt.Sprintf("The machine at %s is in maintenance mode because its configuration could not be applied. "+
			"See the accompanying error.", m.target.Endpoint())
	case errors.As(err, &timedOut) && errors.Is(timedOut.last, errMaintenance):
		return name + " has no configuration", fmt.Sprintf("The machine at %s was still in maintenance mode after %s while %s.\n\n"+
			"Apply its configuration first (talos_machine_configuration_apply), and make this resource depend on it.", m.target.Endpoint(), timedOut.after, activity)
	case errors.As(err, &timedOut) && errors.Is(timedOut.last, machineapi.ErrRefused):
		return name + " was not ready in time", fmt.Sprintf("Tried %d times in %s while %s. Last response: %s\n\n"+
			"Check its console or `talosctl dmesg`, or increase timeouts.", timedOut.attempts, timedOut.after, activity, message(timedOut.last))
	case errors.As(err, &timedOut):
		return name + " cannot be reached", fmt.Sprintf("Tried %s %d times in %s while %s. Last error: %s\n\nCheck that %s. To wait longer, increase timeouts.",
			m.target.Endpoint(), timedOut.attempts, timedOut.after, activity, message(timedOut.last), connectionHint(timedOut.last))
	case errors.Is(err, machineapi.ErrUnauthorized):
		return name + " denied access", fmt.Sprintf("While %s, the machine returned: %s\n\nThe client certificate must be valid and have the role os:admin.",
			activity, message(err))
	}
	return name + " " + op.failure, fmt.Sprintf("While %s, the machine returned: %s\n\n%s", activity, message(err), op.remedy)
}

// connectionHint completes the sentence "Check that ..." for a failure to connect.
func connectionHint(err error) string {
	var dns *net.DNSError
	switch {
	case errors.As(err, &dns):
		return "the hostname is correct and resolves on this host"
	case errors.Is(err, machineapi.ErrUnauthorized):
		return "the certificates of the machine and of client_configuration are valid"
	case errors.Is(err, syscall.ECONNREFUSED):
		return "the address is correct and Talos has booted"
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		return "the machine is powered on and routable from this host"
	case errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, context.DeadlineExceeded):
		return "the machine is powered on, the address is correct, and no firewall blocks port 50000"
	}
	return "the machine is powered on, the address is correct, and port 50000 is reachable"
}

// sentence formats an error with a capital letter and a period.
func sentence(err error) string {
	text := strings.TrimSpace(err.Error())
	first, size := utf8.DecodeRuneInString(text)
	return string(unicode.ToUpper(first)) + strings.TrimSuffix(text[size:], ".") + "."
}

// redactKey returns a redactor for operations that have no machine configuration.
func redactKey(m *machine) func(string) string {
	return strings.NewReplacer(string(m.creds.Key), "[secret]").Replace
}
