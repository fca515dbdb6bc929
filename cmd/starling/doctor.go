package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

type doctorCmd struct {
	reach
	printer

	BeforeStart bool   `help:"Check this machine before the first start of its node, as the user that is to run it."`
	Config      string `type:"path" placeholder:"FILE" help:"With --before-start: the configuration of the node."`
}

// Help is the detail below the flags.
func (*doctorCmd) Help() string {
	return `It asks all nodes, and prints a line for each thing that is wrong, with what to do about
it: the worst first. FAIL: a node or some requests fail. WARN: somebody has to see to it.
docs/runbook.md tells more. The exit code is 0 if nothing is wrong, 1 if something is, and 6
if no node answers.

Examples:
  starling doctor
  starling doctor --endpoint 192.0.2.1:8701 --secret-file /etc/starling/secret
  starling doctor --before-start --config /etc/starling/node.toml`
}

// Run examines the cluster, or this machine.
func (c *doctorCmd) Run(ctx context.Context, w *world) error {
	if c.BeforeStart {
		return c.report(w, c.rehearse(ctx, w))
	}
	if c.Config != "" {
		return usage("--config is for --before-start: give both, or neither")
	}
	cluster, err := c.cluster(ctx)
	if err != nil {
		return err
	}
	state, err := stateOf(ctx, cluster, func(n schema.Node) bool { return n.Alive })
	if err != nil {
		return err
	}
	return c.report(w, doctor.Examine(state, w.now()))
}

// report prints findings, and fails if something is wrong.
func (c *doctorCmd) report(w *world, found []doctor.Finding) error {
	err := c.print(w.stdout, found, func(p *page) {
		for _, f := range found {
			p.linef("%s", f)
		}
	})
	var rows []string
	for _, f := range found {
		if f.Level > doctor.OK && !slices.Contains(rows, string(f.Row)) {
			rows = append(rows, string(f.Row))
		}
	}
	if err != nil || len(rows) == 0 {
		return err
	}
	return fmt.Errorf("see docs/runbook.md: %s", strings.Join(rows, ", "))
}

// rehearse tries what the first start of a node needs.
func (c *doctorCmd) rehearse(ctx context.Context, w *world) []doctor.Finding {
	core, warnings := observer.New(zap.WarnLevel)
	log := zap.New(core)
	found := []doctor.Finding{}
	cfg, err := c.nodeConfig(ctx, w, log)
	if err == nil {
		found = node.Rehearse(ctx, cfg, log)
	} else {
		found = append(found, doctor.Finding{Level: doctor.Fail, Row: doctor.NoStart, Text: "the node cannot start: " + err.Error()})
	}
	for _, line := range warnings.All() {
		row, named := line.ContextMap()[doctor.RowField].(string)
		if !named {
			row = string(doctor.NoStart)
		}
		found = append(found, doctor.Finding{Level: doctor.Warn, Row: doctor.Row(row), Text: line.Message})
	}
	doctor.Sort(found)
	return found
}

// nodeConfig reads the configuration as starling serve does, and writes nothing.
func (c *doctorCmd) nodeConfig(ctx context.Context, w *world, log *zap.Logger) (node.Config, error) {
	args := []string{serveName}
	if c.Config != "" {
		args = append(args, "--"+configFlag+"="+c.Config)
	}
	var all cli
	if _, err := newParser(ctx, w, &all).Parse(args); err != nil {
		return node.Config{}, err
	}
	serve, getenv := &all.Serve, w.getenv
	if !serve.placed { // it would make a secret of its own
		getenv = func(name string) string {
			if name == secretVariable {
				return strings.Repeat("00", secret.Least)
			}
			return w.getenv(name)
		}
	}
	memory, err := serve.memory(getenv, containerMemory)
	if err != nil {
		return node.Config{}, err
	}
	reportMachine(log, memory)
	return serve.nodeConfig(getenv, log)
}
