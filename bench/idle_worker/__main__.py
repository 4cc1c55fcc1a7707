from bench.idle_worker.measure import main

if __name__ == "__main__":
    main()
