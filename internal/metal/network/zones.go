package network

import (
	"net/netip"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Zone is an indexed [metalv1.NameZone]. The zero value has no names.
type Zone struct {
	Addresses map[string][]netip.Addr
	Names     map[netip.Addr]string
}

// IndexZones returns the zone of each address. If an address is listed twice, the first entry counts.
func IndexZones(zones []metalv1.NameZone) map[netip.Addr]Zone {
	index := map[netip.Addr]Zone{}
	for _, listed := range zones {
		zone := Zone{Addresses: map[string][]netip.Addr{}, Names: map[netip.Addr]string{}}
		for _, n := range listed.Names {
			if _, taken := index[n.Address]; taken {
				continue
			}
			index[n.Address] = zone
			zone.Names[n.Address] = n.Name
			zone.Addresses[n.Name] = append(zone.Addresses[n.Name], n.Address)
		}
	}
	return index
}

// ValidateZones returns an error for the first malformed entry.
func ValidateZones(zones []metalv1.NameZone, at *field.Path) field.ErrorList {
	for i, zone := range zones {
		names := at.Index(i).Child("names")
		for j, n := range zone.Names {
			switch {
			case len(validation.IsDNS1123Label(n.Name)) > 0:
				return field.ErrorList{field.Invalid(names.Index(j).Child("name"), field.OmitValueType{}, "must be a DNS label in lowercase")}
			case !n.Address.IsValid():
				return field.ErrorList{field.Required(names.Index(j).Child("address"), "")}
			}
		}
	}
	return nil
}
