package lab

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"time"
)

// loadProgram is a running load program from bench/clients, whose README describes the jobs and their results.
type loadProgram struct {
	cmd     *exec.Cmd
	kill    context.CancelFunc
	jobs    io.WriteCloser
	results *json.Decoder
	stderr  bytes.Buffer
}

type loadJob struct {
	Callers   int     `json:"callers"`
	Keys      int     `json:"keys"`
	Seconds   float64 `json:"seconds"`
	Requests  int     `json:"requests,omitempty"`
	Reads     int     `json:"reads,omitempty"`
	Overwrite bool    `json:"overwrite,omitempty"`
}

type loadResult struct {
	Done  float64 `json:"done"`
	Rate  float64 `json:"rate"`
	CPU   float64 `json:"cpu"`
	Error string  `json:"error"`
}

// loadProgramPatience is how long a load program may overrun a job, or take to exit, before it is killed.
const loadProgramPatience = time.Minute

// startLoadProgram starts a program with the given environment. The caller must stop it.
func startLoadProgram(ctx context.Context, path, store string, endpoints, env []string) (_ *loadProgram, err error) {
	p := new(loadProgram)
	ctx, p.kill = context.WithCancel(ctx)
	p.cmd = exec.CommandContext(ctx, path, append([]string{store}, endpoints...)...) //nolint:gosec // the operator names the directory
	p.cmd.Env, p.cmd.Stderr = env, &p.stderr
	p.jobs, err = p.cmd.StdinPipe()
	results, errResults := p.cmd.StdoutPipe()
	if err = errors.Join(err, errResults); err == nil {
		err = p.cmd.Start()
	}
	if err != nil {
		p.kill()
		return nil, err
	}
	p.results = json.NewDecoder(results)
	return p, nil
}

// runJob returns once the program has finished the job. It returns an error if any call has failed.
func (p *loadProgram) runJob(job loadJob) (result loadResult, err error) {
	defer time.AfterFunc(toDuration(job.Seconds)+loadProgramPatience, p.kill).Stop()
	if err = json.NewEncoder(p.jobs).Encode(job); err == nil {
		err = p.results.Decode(&result)
	}
	if err != nil {
		return result, fmt.Errorf("no result from the load program: %w", err)
	}
	if result.Error != "" {
		return result, errors.New(result.Error)
	}
	return result, nil
}

// stop ends the program's input, and waits for it to exit. If it has failed, the error includes its output.
func (p *loadProgram) stop() error {
	defer p.kill()
	defer time.AfterFunc(loadProgramPatience, p.kill).Stop()
	_ = p.jobs.Close() // Wait reports a program that has already failed
	if err := p.cmd.Wait(); err != nil {
		return fmt.Errorf("%s: %w: %s", p.cmd.Path, err, bytes.TrimSpace(p.stderr.Bytes()))
	}
	return nil
}
