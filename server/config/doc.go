// Package config defines, loads and validates the settings of a node.
package config
