package talosim

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/netip"
)

// Control returns an HTTP API for inspecting machines and injecting faults:
//
//	GET    /machines                                  list: {"machines": [State...]}
//	POST   /machines                                  add a MachineSpec, or {"count": N} machines
//	GET    /machines/{address}                        get the State
//	DELETE /machines/{address}                        delete the machine and its disk
//	POST   /machines/{address}/faults                 inject a Fault
//	DELETE /machines/{address}/faults[/{kind}]        clear all faults, or one
//	POST   /machines/{address}/power/{on|off|cycle}   control power
//	DELETE /machines/{address}/disk                   replace the system disk with an empty one
//	POST   /machines/{address}/swap/{other}           exchange two DHCP leases, in a power cut
//
// Errors are {"error": "..."}. The API is unauthenticated, so serve it on loopback only.
func (s *Sim) Control() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /machines", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, machineList{s.states(s.Machines())})
	})
	mux.HandleFunc("POST /machines", s.handleAdd)
	// handle registers an action on one machine. The response is its state, if it still exists.
	handle := func(pattern string, action func(*http.Request, *Machine) error) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			addr, err := netip.ParseAddr(r.PathValue("address"))
			m := s.Machine(addr)
			if err != nil || m == nil {
				writeJSON(w, http.StatusNotFound, controlError{"no machine at " + r.PathValue("address")})
				return
			}
			switch err := action(r, m); {
			case err != nil:
				writeJSON(w, http.StatusBadRequest, controlError{err.Error()})
			case s.Machine(addr) != m:
				w.WriteHeader(http.StatusNoContent)
			default:
				writeJSON(w, http.StatusOK, m.State())
			}
		})
	}
	handle("GET /machines/{address}", func(*http.Request, *Machine) error { return nil })
	handle("DELETE /machines/{address}", func(_ *http.Request, m *Machine) error { return s.Remove(m.Lease()) })
	handle("POST /machines/{address}/faults", func(r *http.Request, m *Machine) error {
		var f Fault
		if err := decodeStrict(r, &f); err != nil {
			return err
		}
		return m.Inject(f)
	})
	clearFaults := func(r *http.Request, m *Machine) error { return m.Clear(FaultKind(r.PathValue("kind"))) }
	handle("DELETE /machines/{address}/faults", clearFaults)
	handle("DELETE /machines/{address}/faults/{kind}", clearFaults)
	handle("POST /machines/{address}/power/{action}", func(r *http.Request, m *Machine) error {
		switch r.PathValue("action") {
		case "on":
			m.PowerOn()
		case "off":
			m.PowerOff()
		case "cycle":
			m.PowerCycle()
		default:
			return errors.New("power action must be on, off or cycle")
		}
		return nil
	})
	handle("DELETE /machines/{address}/disk", func(_ *http.Request, m *Machine) error {
		m.BlankDisk()
		return nil
	})
	handle("POST /machines/{address}/swap/{other}", func(r *http.Request, m *Machine) error {
		other, err := netip.ParseAddr(r.PathValue("other"))
		if err != nil || s.Machine(other) == nil {
			return errors.New("no machine at " + r.PathValue("other"))
		}
		return s.ChangeLeases(map[netip.Addr]netip.Addr{m.Lease(): other, other: m.Lease()})
	})
	return mux
}

type machineList struct {
	Machines []State `json:"machines"`
}

type controlError struct {
	Error string `json:"error"`
}

func (s *Sim) states(machines []*Machine) []State {
	list := make([]State, 0, len(machines))
	for _, m := range machines {
		list = append(list, m.State())
	}
	return list
}

func (s *Sim) handleAdd(w http.ResponseWriter, r *http.Request) {
	var in struct {
		MachineSpec
		Count int `json:"count"`
	}
	var added []*Machine
	err := decodeStrict(r, &in)
	if err == nil {
		added, err = s.addMany(in.MachineSpec, in.Count)
	}
	switch {
	case errors.Is(err, ErrExists):
		writeJSON(w, http.StatusConflict, controlError{err.Error()})
	case err != nil:
		writeJSON(w, http.StatusBadRequest, controlError{err.Error()})
	default:
		writeJSON(w, http.StatusCreated, machineList{s.states(added)})
	}
}

// addMany adds the machine at spec.Address. If count is positive or there is no address, it instead
// adds count machines with that spec, but at least one, at free addresses.
func (s *Sim) addMany(spec MachineSpec, count int) (added []*Machine, err error) {
	addrs := []netip.Addr{spec.Address}
	if count > 0 || !spec.Address.IsValid() {
		spec.UUID = ""
		if addrs, err = FreeAddresses(max(count, 1)); err != nil {
			return nil, err
		}
	}
	for _, addr := range addrs {
		spec.Address = addr
		m, err := s.Add(spec)
		if err != nil {
			return nil, err
		}
		added = append(added, m)
	}
	return added, nil
}

func decodeStrict(r *http.Request, v any) error {
	d := json.NewDecoder(http.MaxBytesReader(nil, r.Body, 64<<10))
	d.DisallowUnknownFields()
	return d.Decode(v)
}

func writeJSON(w http.ResponseWriter, code int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(v)
}
