//! The program `blkrepl-csi`.

fn main() -> std::process::ExitCode {
    blkrepl_csi::main()
}
