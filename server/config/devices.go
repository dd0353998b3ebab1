package config

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/kvtier/kvtier/tier"
)

// The kinds of Device.
const (
	DeviceAuto = "auto" // the first CUDA device, or a host device if there is none
	DeviceAll  = "all"  // every CUDA device; never emulated
	DeviceHost = "host" // emulated in host memory
	DeviceCUDA = "cuda"
)

// Device is a parsed entry of Config.Devices.
type Device struct {
	Kind    string
	Ordinal int
}

// String returns the canonical name, such as "cuda:0".
func (d Device) String() string {
	if d.Kind == DeviceAuto || d.Kind == DeviceAll {
		return d.Kind
	}
	return fmt.Sprintf("%s:%d", d.Kind, d.Ordinal)
}

// ParseDevice parses one device name. "host" is short for "host:0".
func ParseDevice(name string) (Device, error) {
	if name == DeviceAuto || name == DeviceAll || name == DeviceHost {
		return Device{Kind: name}, nil
	}

	kind, number, _ := strings.Cut(name, ":")
	if ordinal, err := strconv.ParseUint(number, 10, 8); err == nil && (kind == DeviceHost || kind == DeviceCUDA) {
		return Device{Kind: kind, Ordinal: int(ordinal)}, nil
	}
	return Device{}, fmt.Errorf("unknown device %q: want auto, all, cuda:N or host:N", name)
}

// ParseDevices parses Config.Devices. On success it returns at least one device.
func (c Config) ParseDevices() ([]Device, error) {
	if len(c.Devices) == 0 {
		return []Device{{Kind: DeviceAuto}}, nil
	}
	if len(c.Devices) > tier.MaxDevices {
		return nil, fmt.Errorf("%d devices, want at most %d", len(c.Devices), tier.MaxDevices)
	}

	var devices []Device
	for _, name := range c.Devices {
		d, err := ParseDevice(name)
		switch {
		case err != nil:
			return nil, err
		case slices.Contains(devices, d):
			return nil, fmt.Errorf("%v is listed twice", d)
		case len(c.Devices) > 1 && (d.Kind == DeviceAuto || d.Kind == DeviceAll):
			return nil, fmt.Errorf("%v cannot be combined with other devices", d)
		}
		devices = append(devices, d)
	}
	return devices, nil
}
