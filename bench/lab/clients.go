package lab

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/starling-kv/starling/bench"
	"github.com/starling-kv/starling/bench/peers"
)

// Clients is the command that measures the Python and TypeScript clients beside those of NATS and Redis.
type Clients struct {
	StarlingFlags

	Programs string `arg:"" type:"existingdir" help:"Directory into which bench/clients/install.sh has installed the load programs."`

	Stores   []string      `default:"starling,nats,redis" enum:"starling,nats,redis" help:"Stores to measure: starling, nats, redis."`
	Clients  []string      `default:"python,asyncio,typescript" enum:"python,asyncio,typescript" help:"Clients: python, asyncio, typescript."`
	Callers  int           `default:"64" help:"Number of concurrent callers. The client python always has one."`
	Keys     int           `default:"3000" help:"Number of keys."`
	Duration time.Duration `default:"2s" help:"Measured time of each row."`
	WarmUp   time.Duration `default:"1s" help:"Unmeasured load before each row."`

	PortBase int    `default:"18700" placeholder:"PORT" help:"The stores use the 510 ports above this one."`
	Dir      string `type:"path" placeholder:"DIR" help:"Directory for the data, which is removed at the end. Default: a temporary directory."`
}

// Help returns the command's detailed help.
func (*Clients) Help() string {
	return `Starts one store at a time, and loads it through each client in turn. All callers
share one client with its default settings. Values have 100 bytes, and every read
checks its value. The command fails if a call does.

"put" is a write without options, which only Starling syncs. "overwrite" is
Starling's unsynced overwrite, which is closest to a put in NATS and Redis.
NATS has no client for Python without asyncio. A store that is not installed is
skipped. In Starling's source tree, make bench-clients installs the load programs
and runs this command.

Example:
  starling bench clients bin/clients --stores starling --tls --nodes 9`
}

// Validate checks the flags after they are parsed.
func (c *Clients) Validate() error {
	switch {
	case c.Callers < 1 || c.Keys < 1 || c.Duration <= 0:
		return errors.New("--callers, --keys and --duration must be positive")
	case c.WarmUp < 0:
		return errors.New("--warm-up must not be less than 0")
	case !slices.Contains(c.Stores, bench.Starling) && !c.isDefault():
		return errors.New("--nodes and --tls apply only to Starling: include it in --stores")
	}
	return c.StarlingFlags.Validate()
}

const (
	storeNATS    = "nats"
	clientPython = "python" // with one thread
)

// ClientsReport is the JSON report of [Clients].
type ClientsReport struct {
	bench.Machine

	Systems []bench.ReportSystem `json:"systems"`
	Rows    []ClientRow          `json:"rows"`
}

// ClientRow holds the results of one operation through one client of one store.
type ClientRow struct {
	Client    string  `json:"client"`
	Store     string  `json:"store"`
	Operation string  `json:"operation"`
	Callers   int     `json:"callers"`
	Rate      float64 `json:"throughput"`
	ClientCPU float64 `json:"client_cpu_us"`  // per call
	ServerCPU float64 `json:"servers_cpu_us"` // per call, of all servers together
}

// Measure runs the benchmark.
func (c *Clients) Measure(ctx context.Context, p *Program) (_ Outcome, err error) {
	for _, name := range c.Clients {
		if _, err := exec.LookPath(filepath.Join(c.Programs, name)); err != nil {
			return Outcome{}, usageErrorf("%w: install the load programs with bench/clients/install.sh", err)
		}
	}
	dir, err := os.MkdirTemp(c.Dir, "starling-bench-")
	if err != nil {
		return Outcome{}, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	at := peers.Location{Dir: dir, Port: c.PortBase + peerPorts}
	starling, redis := c.newSystem(p, c.PortBase, dir, putDefault), peers.Redis(ctx, at, "everysec")
	starling.Setting, redis.Setting = c.describeCluster(), "primary and 2 replicas, SET without WAIT, append-only file synced every second"
	r := &ClientsReport{Machine: thisMachine()}
	for _, s := range []bench.System{starling, peers.NATS(ctx, at, false), redis} {
		if !slices.Contains(c.Stores, s.Name) {
			continue
		}
		r.Systems = append(r.Systems, bench.ReportSystem{Name: s.Name, Version: s.Version, Setting: s.Setting, Missing: s.Missing})
		if s.Missing != "" {
			continue
		}
		if err := c.measureStore(ctx, p, s, dir, r); err != nil {
			return Outcome{}, fmt.Errorf("%s: %w", s.Name, err)
		}
	}
	if len(r.Rows) == 0 {
		return Outcome{}, errors.New("nothing to measure: the chosen stores are not installed, or have none of the chosen clients")
	}
	return Outcome{r, r.buildTable()}, nil
}

// measureStore starts a store, and adds the rows of all its clients to the report.
func (c *Clients) measureStore(ctx context.Context, p *Program, s bench.System, dir string, r *ClientsReport) (err error) {
	running, err := s.Start(ctx, s.Name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, running.Stop()) }()
	credentials, err := exportCredentials(running, dir)
	if err != nil {
		return err
	}
	mustFill := true
	for _, name := range c.Clients {
		if name == clientPython && s.Name == storeNATS {
			continue
		}
		p.Logf("measuring %s through %s", s.Name, name)
		program, err := startLoadProgram(ctx, filepath.Join(c.Programs, name), s.Name, running.Endpoints(), slices.Concat(p.Env, credentials))
		if err != nil {
			return err
		}
		rows, err := c.measureClient(program, ClientRow{Client: name, Store: s.Name}, running.PIDs(), mustFill)
		if err := errors.Join(err, program.stop()); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		r.Rows, mustFill = append(r.Rows, rows...), false
	}
	return nil
}

// exportCredentials returns the environment variables with which a load program uses TLS and a token, if the store needs them.
// It writes the CA certificate into dir.
func exportCredentials(running bench.Instance, dir string) ([]string, error) {
	starling, ok := running.(*starlingInstance)
	if !ok || starling.token == "" {
		return nil, nil
	}
	certificate, err := starling.secrets.PEM()
	if err != nil {
		return nil, err
	}
	path := filepath.Join(dir, "ca.pem")
	return []string{"STARLING_TOKEN=" + starling.token, "STARLING_CA=" + path, "NODE_EXTRA_CA_CERTS=" + path}, WriteFile(path, certificate)
}

// measureClient returns a copy of row with the results of each operation. If mustFill is set, it first writes all keys.
func (c *Clients) measureClient(program *loadProgram, row ClientRow, pids []int, mustFill bool) (rows []ClientRow, err error) {
	if row.Callers = c.Callers; row.Client == clientPython {
		row.Callers = 1
	}
	operations := []string{"get", "put"}
	if row.Store == bench.Starling {
		operations = append(operations, putOverwrite)
	}
	if mustFill {
		const fillSeconds = 3600 // the number of requests ends the job
		fill := loadJob{Callers: row.Callers, Keys: c.Keys, Requests: c.Keys, Seconds: fillSeconds, Overwrite: true}
		if _, err := program.runJob(fill); err != nil {
			return nil, fmt.Errorf("preload: %w", err)
		}
	}
	for _, row.Operation = range operations {
		if err := c.measureOperation(program, &row, pids); err != nil {
			return nil, fmt.Errorf("%s: %w", row.Operation, err)
		}
		rows = append(rows, row)
	}
	return rows, nil
}

// measureOperation warms up the row's operation, and then sets the row's results.
func (c *Clients) measureOperation(program *loadProgram, row *ClientRow, pids []int) error {
	job := loadJob{Callers: row.Callers, Keys: c.Keys, Seconds: c.WarmUp.Seconds(), Overwrite: row.Operation == putOverwrite}
	if row.Operation == "get" {
		job.Reads = 100
	}
	if _, err := program.runJob(job); err != nil {
		return err
	}
	job.Seconds = c.Duration.Seconds()
	before, errBefore := bench.CPUOf(pids)
	result, err := program.runJob(job)
	after, errAfter := bench.CPUOf(pids)
	perCall := func(seconds float64) float64 { return bench.Ratio(1e6*seconds, result.Done) }
	row.Rate, row.ClientCPU, row.ServerCPU = result.Rate, perCall(result.CPU), perCall((after - before).Seconds())
	return errors.Join(err, errBefore, errAfter)
}

func (r *ClientsReport) buildTable() (t Table) {
	for _, s := range r.Systems {
		t.addLinef("%s", describeSystem(s.Name, s.Version, s.Setting, s.Missing))
	}
	t.addLinef("The servers and the client share %d cores. CPU is the time per call in µs.", r.Cores)
	t.addRow("STORE", "CLIENT", "CALLERS", "OPERATION", "PER SECOND", "CLIENT CPU", "SERVERS' CPU")
	for _, row := range r.Rows {
		t.addRow(row.Store, row.Client, row.Callers, row.Operation, formatCount(row.Rate), formatCount(row.ClientCPU), formatCount(row.ServerCPU))
	}
	return t
}
