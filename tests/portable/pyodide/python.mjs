// Run Python on Pyodide, with volgraph from this checkout:
//
//     node python.mjs DIR script.py [ARG...]
//     node python.mjs DIR -c CODE [ARG...]
//
// DIR has Pyodide in `node_modules`, and the packages of requirements.txt in `site`. Nothing is downloaded.
// Python sees DIR, the checkout, the working directory and the script's directory at their real paths.

import { realpathSync, writeSync } from "node:fs";
import { dirname, join } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";

const MAIN = `
import runpy, sys, traceback

def main():
    try:
        if sys.argv[0] == "-c":
            exec(compile(sys.argv.pop(1), "<string>", "exec"), vars(sys.modules["__main__"]))
        else:
            runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as stop:
        if stop.code is None or isinstance(stop.code, int):
            return int(stop.code or 0)
        print(stop.code, file=sys.stderr)
        return 1
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0

sys.argv[:] = argv
sys.path[:0] = path
sys.dont_write_bytecode, sys.pycache_prefix = False, cache
import python315
main()
`;

const [directory, ...argv] = process.argv.slice(2);
if (argv.length < (argv[0] === "-c" ? 2 : 1)) {
  console.error("usage: node python.mjs DIR (script.py | -c CODE) [ARG...]");
  process.exit(2);
}
const home = realpathSync(directory);
const checkout = realpathSync(fileURLToPath(new URL("../../..", import.meta.url)));
const scriptDirectory = argv[0] === "-c" ? process.cwd() : dirname((argv[0] = realpathSync(argv[0])));

const { loadPyodide } = await import(pathToFileURL(join(home, "node_modules/pyodide/pyodide.mjs")));
const pyodide = await loadPyodide();
pyodide.setStdout({ write: (bytes) => writeSync(1, bytes) });
pyodide.setStderr({ write: (bytes) => writeSync(2, bytes) });

const visible = [...new Set([home, checkout, process.cwd(), scriptDirectory])];
for (const root of visible.filter((path) => !visible.some((other) => path.startsWith(`${other}/`)))) {
  pyodide.FS.mkdirTree(root);
  pyodide.FS.mount(pyodide.FS.filesystems.NODEFS, { root }, root);
}
pyodide.FS.chdir(process.cwd());

const path = [scriptDirectory, checkout, join(home, "site")];
// Node exits once Pyodide's event loop is idle, so a task that the script started runs to its end.
process.exitCode = pyodide.runPython(MAIN, { globals: pyodide.toPy({ argv, path, cache: join(home, "pycache") }) });
